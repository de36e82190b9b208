// Apache's Java client under load; see bench/java_client.py, which runs this file.

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.lang.management.ManagementFactory;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

public class Sends {
    static final double WARM_UP_SHARE = 0.15;
    static final long HOUR_MS = 3_600_000;
    static final long CONSUMED_WITHIN_NS = 30_000_000_000L;

    final String namesrv;
    final TransactionMQProducer producer = new TransactionMQProducer("bench");
    final ExecutorService pool = Executors.newCachedThreadPool();
    final AtomicLong sent = new AtomicLong();
    final AtomicLong unconsumed = new AtomicLong();
    DefaultMQPushConsumer consumer;

    Sends(String namesrv) throws Exception {
        this.namesrv = namesrv;
        producer.setNamesrvAddr(namesrv);
        producer.setSendMsgTimeout(15_000);
        producer.setTransactionListener(new TransactionListener() {
            public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
                return LocalTransactionState.COMMIT_MESSAGE;
            }

            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                return LocalTransactionState.COMMIT_MESSAGE;
            }
        });
        producer.start();
    }

    void startConsumer(String topic) throws Exception {
        consumer = new DefaultMQPushConsumer("bench-consumers");
        consumer.setNamesrvAddr(namesrv);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            unconsumed.addAndGet(-messages.size());
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
    }

    void send(String variant, String topic, byte[] body) throws Exception {
        String tag = variant.equals("chinese") ? "\u5df2\u4ed8\u6b3e" : "paid";
        Message message = new Message(topic, tag, "order-" + sent.incrementAndGet(), body);
        if (variant.equals("timer")) {
            message.setDelayTimeMs(HOUR_MS);
        } else if (variant.equals("consumed")) {
            unconsumed.incrementAndGet();
        }
        boolean transaction = variant.equals("transaction");
        SendResult result = transaction ? producer.sendMessageInTransaction(message, null) : producer.send(message);
        if (result.getSendStatus() != SendStatus.SEND_OK) {
            throw new IllegalStateException(result.getSendStatus().toString());
        }
    }

    String run(String variant, String topic, int threads, byte[] body, double seconds) throws Exception {
        if (variant.equals("consumed") && consumer == null) {
            startConsumer(topic);
        }
        long sentBefore = sent.get(), cpuBefore = cpuNs(), begin = System.nanoTime();
        long countFrom = begin + (long) (seconds * WARM_UP_SHARE * 1e9), end = begin + (long) (seconds * 1e9);
        Callable<List<Long>> loop = () -> {
            List<Long> waits = new ArrayList<>();
            for (long called = System.nanoTime(); called < end; called = System.nanoTime()) {
                send(variant, topic, body);
                if (called >= countFrom) {
                    waits.add(System.nanoTime() - called);
                }
            }
            return waits;
        };
        List<Long> waits = new ArrayList<>();
        for (Future<List<Long>> each : pool.invokeAll(Collections.nCopies(threads, loop))) {
            waits.addAll(each.get());
        }
        while (variant.equals("consumed") && unconsumed.get() > 0) {
            if (System.nanoTime() > end + CONSUMED_WITHIN_NS) {
                throw new IllegalStateException(unconsumed.get() + " messages were not consumed");
            }
            Thread.sleep(10);
        }
        Collections.sort(waits);
        long messages = sent.get() - sentBefore;
        return String.format(
            Locale.ROOT,
            "{\"per_second\": %f, \"p50_ms\": %f, \"p99_ms\": %f, \"messages\": %d, \"client_cpu_ms\": %f}",
            waits.size() * 1e9 / (end - countFrom), percentileMs(waits, 0.5), percentileMs(waits, 0.99), messages,
            (cpuNs() - cpuBefore) / 1e6 / Math.max(1, messages));
    }

    static double percentileMs(List<Long> ordered, double share) {
        return ordered.isEmpty() ? 0 : ordered.get((int) (share * ordered.size())) / 1e6;
    }

    static long cpuNs() {
        return ((com.sun.management.OperatingSystemMXBean) ManagementFactory.getOperatingSystemMXBean())
            .getProcessCpuTime();
    }

    /** Each input line (variant, topic, threads, body bytes, seconds) starts a run, which prints one line. */
    public static void main(String[] args) throws Exception {
        PrintStream output = System.out;
        System.setOut(System.err);
        Sends sends = new Sends(args[0]);
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            String[] words = line.split(" ");
            byte[] body = new byte[Integer.parseInt(words[3])];
            try {
                output.println(
                    sends.run(words[0], words[1], Integer.parseInt(words[2]), body, Double.parseDouble(words[4])));
            } catch (Exception error) {
                output.println(error.toString().replace('\n', ' '));
            }
        }
        Runtime.getRuntime().halt(0);
    }
}
