package interop;

import org.apache.rocketmq.spring.annotation.RocketMQMessageListener;
import org.apache.rocketmq.spring.core.RocketMQListener;
import org.apache.rocketmq.spring.core.RocketMQTemplate;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.stereotype.Component;

/** Sends COUNT messages to the topic orders, and listens to it. Arguments: run NAMESRV COUNT. */
@SpringBootApplication
public class Spring {
  @Component
  @RocketMQMessageListener(topic = "orders", consumerGroup = "billing")
  public static class Listener implements RocketMQListener<String> {
    @Override
    public void onMessage(String body) {
      System.out.println("{\"event\": \"got\", \"body\": \"" + body + "\"}");
    }
  }

  public static void main(String[] arguments) {
    var context = SpringApplication.run(
        Spring.class, "--rocketmq.name-server=" + arguments[1], "--rocketmq.producer.group=shop");
    var template = context.getBean(RocketMQTemplate.class);
    for (int number = 0; number < Integer.parseInt(arguments[2]); number++) {
      template.syncSend("orders", "body-" + number);
    }
    System.out.println("{\"event\": \"done\"}");
  }
}
