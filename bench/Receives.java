// Apache's gRPC client consuming a backlog; see bench/java_client.py, which runs this file.

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.lang.management.ManagementFactory;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.MessageView;

public class Receives {
    static final int BATCH = 32;
    static final Duration INVISIBLE = Duration.ofMinutes(1);

    final ExecutorService pool = Executors.newCachedThreadPool();
    final SimpleConsumer consumer;

    Receives(String endpoint, String topic) throws Exception {
        ClientConfiguration configuration = ClientConfiguration.newBuilder()
            .setEndpoints(endpoint).enableSsl(false).setRequestTimeout(Duration.ofSeconds(15)).build();
        consumer = ClientServiceProvider.loadService().newSimpleConsumerBuilder()
            .setClientConfiguration(configuration)
            .setConsumerGroup("bench-receivers")
            .setAwaitDuration(Duration.ofSeconds(5))
            .setSubscriptionExpressions(Collections.singletonMap(topic, FilterExpression.SUB_ALL))
            .build();
    }

    /** Each thread receives a batch, acknowledges every message, and waits for all the responses. */
    String run(int threads, long backlog, double seconds) throws Exception {
        AtomicLong acknowledged = new AtomicLong();
        long cpuBefore = cpuNs(), begin = System.nanoTime(), end = begin + (long) (seconds * 1e9);
        long enough = backlog - 2L * threads * BATCH;
        Callable<Void> loop = () -> {
            while (System.nanoTime() < end && acknowledged.get() < enough) {
                List<MessageView> messages = consumer.receive(BATCH, INVISIBLE);
                CompletableFuture.allOf(messages.stream().map(consumer::ackAsync).toArray(CompletableFuture[]::new))
                    .get();
                acknowledged.addAndGet(messages.size());
            }
            return null;
        };
        for (Future<Void> each : pool.invokeAll(Collections.nCopies(threads, loop))) {
            each.get();
        }
        long messages = acknowledged.get();
        return String.format(
            Locale.ROOT, "{\"per_second\": %f, \"messages\": %d, \"client_cpu_ms\": %f}",
            messages * 1e9 / (System.nanoTime() - begin), messages,
            (cpuNs() - cpuBefore) / 1e6 / Math.max(1, messages));
    }

    static long cpuNs() {
        return ((com.sun.management.OperatingSystemMXBean) ManagementFactory.getOperatingSystemMXBean())
            .getProcessCpuTime();
    }

    /** Each input line (threads, messages in the backlog, seconds) starts a run, which prints one line. */
    public static void main(String[] args) throws Exception {
        PrintStream output = System.out;
        System.setOut(System.err);
        Receives receives = new Receives(args[0], args[1]);
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            String[] words = line.split(" ");
            try {
                output.println(
                    receives.run(Integer.parseInt(words[0]), Long.parseLong(words[1]), Double.parseDouble(words[2])));
            } catch (Exception error) {
                output.println(error.toString().replace('\n', ' '));
            }
        }
        Runtime.getRuntime().halt(0);
    }
}
