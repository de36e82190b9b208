package interop;

import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Properties;
import org.apache.rocketmq.streams.core.RocketMQStream;
import org.apache.rocketmq.streams.core.function.ValueMapperAction;
import org.apache.rocketmq.streams.core.rstream.StreamBuilder;
import org.apache.rocketmq.streams.core.util.Pair;

/** Prints (key=WORD, value=COUNT) for each word in the topic lines. Arguments: run NAMESRV. */
public class WordCount {
  public static void main(String[] arguments) {
    var job = new StreamBuilder("words");
    job.source("lines", body -> new Pair<>(null, new String(body, StandardCharsets.UTF_8)))
        .flatMap((ValueMapperAction<String, List<String>>) line -> List.of(line.split(" ")))
        .keyBy(word -> word)
        .count()
        .toRStream()
        .print();
    System.setOut(new java.io.PrintStream(System.out, true) {
      @Override
      public void println(String line) {
        super.println("{\"event\": \"got\", \"body\": \"" + line + "\"}");
      }
    });
    var settings = new Properties();
    settings.put("rocketmq.namesrv.addr", arguments[1]);
    new RocketMQStream(job.build(), settings).start();
  }
}
