package interop;

import java.nio.charset.StandardCharsets;
import org.apache.rocketmq.client.annotation.RocketMQMessageListener;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.core.RocketMQClientTemplate;
import org.apache.rocketmq.client.core.RocketMQListener;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.stereotype.Component;

/** Sends COUNT messages to the topic orders, and listens to it. Arguments: run ENDPOINT COUNT. */
@SpringBootApplication
public class Spring5 {
  @Component
  @RocketMQMessageListener(topic = "orders", tag = "*", consumerGroup = "billing")
  public static class Listener implements RocketMQListener {
    @Override
    public ConsumeResult consume(MessageView message) {
      var body = StandardCharsets.UTF_8.decode(message.getBody());
      System.out.println("{\"event\": \"got\", \"body\": \"" + body + "\"}");
      return ConsumeResult.SUCCESS;
    }
  }

  public static void main(String[] arguments) {
    var context = SpringApplication.run(Spring5.class,
        "--rocketmq.producer.endpoints=" + arguments[1], "--rocketmq.push-consumer.endpoints=" + arguments[1]);
    var template = context.getBean(RocketMQClientTemplate.class);
    for (int number = 0; number < Integer.parseInt(arguments[2]); number++) {
      template.syncSendNormalMessage("orders", "body-" + number);
    }
    System.out.println("{\"event\": \"done\"}");
  }
}
