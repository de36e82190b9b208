import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.StaticSessionCredentialsProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.message.Message;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;

/** RocketMQ 5's Java client as tests/interop/drivers.py asks for it. */
public class Grpc {
  static final ClientServiceProvider CLIENTS = ClientServiceProvider.loadService();

  static synchronized void say(String line) {
    System.out.println(line);
    System.out.flush();
  }

  static String list(Iterable<String> bodies) {
    var quoted = new java.util.ArrayList<String>();
    for (var each : bodies) quoted.add('"' + each + '"');
    return "[" + String.join(", ", quoted) + "]";
  }

  static ClientConfiguration configuration(String endpoints) {
    var made = ClientConfiguration.newBuilder().setEndpoints(endpoints);
    var namespace = System.getenv("CLIENT_NAMESPACE");
    if (namespace != null) made.setNamespace(namespace);
    var user = System.getenv("TRIMQ_USER");
    if (user != null) {
      made.setCredentialProvider(new StaticSessionCredentialsProvider(user, System.getenv("TRIMQ_SECRET")));
    }
    return made.build();
  }

  static final int SENDERS = 8;

  /** Of four transactions two are committed, one is rolled back, and one is left to be asked about. */
  static TransactionResolution decided(MessageView message) {
    var body = StandardCharsets.UTF_8.decode(message.getBody()).toString();
    boolean back = Integer.parseInt(body.substring(5)) % 4 == 2;
    return back ? TransactionResolution.ROLLBACK : TransactionResolution.COMMIT;
  }

  static Message message(String topic, int number, String kind) {
    var made = CLIENTS.newMessageBuilder().setTopic(topic).setTag("TagA").setKeys("key-" + number)
        .setBody(("body-" + number).getBytes(StandardCharsets.UTF_8));
    if (kind.equals("fifo")) made.setMessageGroup("group-" + number % 16);
    if (kind.equals("delay")) made.setDeliveryTimestamp(System.currentTimeMillis() + 5000);
    return made.build();
  }

  static void one(Producer producer, Message message, int number, String kind) throws Exception {
    if (!kind.equals("transaction")) {
      producer.send(message);
      return;
    }
    var transaction = producer.beginTransaction();
    producer.send(message, transaction);
    try {
      if (number % 4 == 2) transaction.rollback();
      else if (number % 4 != 3) transaction.commit();
    } catch (Throwable error) {  // so it is asked about, too
      say("{\"event\": \"unsure\", \"error\": \"" + error.getClass().getSimpleName() + "\"}");
    }
  }

  static void send(String endpoints, String topic, int count, String kind) throws Exception {
    var producer = CLIENTS.newProducerBuilder().setClientConfiguration(configuration(endpoints)).setTopics(topic)
        .setTransactionChecker(Grpc::decided).build();
    var failed = new ConcurrentLinkedQueue<String>();
    var done = new AtomicInteger();
    var threads = Executors.newFixedThreadPool(SENDERS);
    for (int first = 0; first < SENDERS; first++) {
      int from = first;
      threads.submit(() -> {
        for (int number = from; number < count; number += SENDERS) {
          try {
            while (new java.io.File("hold-" + number).exists()) Thread.sleep(100);
            one(producer, message(topic, number, kind), number, kind);
          } catch (Throwable error) {
            failed.add("body-" + number);
            say("{\"event\": \"error\", \"error\": \"" + error.getClass().getSimpleName() + "\"}");
          }
          int sent = done.incrementAndGet();
          if (sent % 100 == 0) say("{\"event\": \"sent\", \"count\": " + sent + "}");
        }
      });
    }
    threads.shutdown();
    threads.awaitTermination(20, TimeUnit.MINUTES);
    say("{\"event\": \"done\", \"failed\": " + list(failed) + "}");
  }

  static ConsumeResult got(MessageView message) {
    say("{\"event\": \"got\", \"body\": \"" + StandardCharsets.UTF_8.decode(message.getBody()) + "\"}");
    return ConsumeResult.SUCCESS;
  }

  static void simple(String endpoints, String topic, String group) throws Exception {
    var consumer = CLIENTS.newSimpleConsumerBuilder().setClientConfiguration(configuration(endpoints))
        .setConsumerGroup(group).setAwaitDuration(Duration.ofSeconds(1))
        .setSubscriptionExpressions(Map.of(topic, new FilterExpression("TagA || TagB"))).build();
    say("{\"event\": \"started\"}");
    var threads = Executors.newFixedThreadPool(SENDERS);
    for (int each = 0; each < SENDERS; each++) {
      threads.submit(() -> {
        while (true) {
          try {
            for (var message : consumer.receive(32, Duration.ofSeconds(30))) {
              got(message);
              consumer.ack(message);
            }
          } catch (Throwable error) {
            say("{\"event\": \"error\", \"error\": \"" + error.getClass().getSimpleName() + "\"}");
            Thread.sleep(100);
          }
        }
      });
    }
  }

  static void push(String endpoints, String topic, String group) throws Exception {
    CLIENTS.newPushConsumerBuilder().setClientConfiguration(configuration(endpoints)).setConsumerGroup(group)
        .setSubscriptionExpressions(Map.of(topic, new FilterExpression("TagA || TagB")))
        .setMessageListener(Grpc::got).build();
    say("{\"event\": \"started\"}");
  }

  /** `each` messages for each of `count` lite topics. A send is repeated until it succeeds, as the order requires. */
  static void sendLite(String endpoints, String topic, int count, int each) throws Exception {
    var producer = CLIENTS.newProducerBuilder().setClientConfiguration(configuration(endpoints)).setTopics(topic).build();
    var next = new AtomicInteger();
    var done = new AtomicInteger();
    var threads = Executors.newFixedThreadPool(LITE_SENDERS);
    for (int thread = 0; thread < LITE_SENDERS; thread++) {
      threads.submit(() -> {
        for (int number; (number = next.getAndIncrement()) < count; ) {
          while (new java.io.File("hold-" + number).exists()) Thread.sleep(100);
          for (int step = 0; step < each; ) {
            try {
              producer.send(CLIENTS.newMessageBuilder().setTopic(topic).setLiteTopic("lite-" + number)
                  .setBody((number + "-" + step).getBytes(StandardCharsets.UTF_8)).build());
              step++;
            } catch (Throwable error) {
              say("{\"event\": \"error\", \"error\": \"" + error.getClass().getSimpleName() + "\"}");
              Thread.sleep(200);
            }
          }
          int sent = done.incrementAndGet();
          if (sent % 100 == 0) say("{\"event\": \"sent\", \"count\": " + sent + "}");
        }
        return null;
      });
    }
    threads.shutdown();
    threads.awaitTermination(60, TimeUnit.MINUTES);
    say("{\"event\": \"done\"}");
  }

  static final int LITE_SENDERS = 128;

  /** Subscribes to every `stride`th of `count` lite topics. */
  static void lite(String kind, String endpoints, String topic, String group, int count, int stride) throws Exception {
    if (kind.equals("lite-push")) {
      var consumer = CLIENTS.newLitePushConsumerBuilder().setClientConfiguration(configuration(endpoints))
          .setConsumerGroup(group).bindTopic(topic).setMessageListener(Grpc::got).build();
      for (int number = 0; number < count; number += stride) consumer.subscribeLite("lite-" + number);
      say("{\"event\": \"started\"}");
      return;
    }
    var consumer = CLIENTS.newLiteSimpleConsumerBuilder().setClientConfiguration(configuration(endpoints))
        .setConsumerGroup(group).bindTopic(topic).setAwaitDuration(Duration.ofSeconds(3)).build();
    for (int number = 0; number < count; number += stride) consumer.subscribeLite("lite-" + number);
    say("{\"event\": \"started\"}");
    while (true) {
      try {
        for (var message : consumer.receive(32, Duration.ofSeconds(15))) {
          got(message);
          consumer.ack(message);
        }
      } catch (Throwable error) {
        say("{\"event\": \"error\", \"error\": \"" + error.getClass().getSimpleName() + "\"}");
        Thread.sleep(100);
      }
    }
  }

  public static void main(String[] asked) throws Exception {
    switch (asked[0]) {
      case "send" -> send(asked[1], asked[2], Integer.parseInt(asked[3]), asked.length > 4 ? asked[4] : "normal");
      case "lite-send" -> sendLite(asked[1], asked[2], Integer.parseInt(asked[3]), Integer.parseInt(asked[4]));
      case "lite-push", "lite-simple" ->
          lite(asked[0], asked[1], asked[2], asked[3], Integer.parseInt(asked[4]), Integer.parseInt(asked[5]));
      case "push" -> push(asked[1], asked[2], asked[3]);
      default -> simple(asked[1], asked[2], asked[3]);
    }
    Thread.currentThread().join();
  }
}
