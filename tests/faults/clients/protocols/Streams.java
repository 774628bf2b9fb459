import com.rabbitmq.stream.Consumer;
import com.rabbitmq.stream.ConsumerBuilder;
import com.rabbitmq.stream.Environment;
import com.rabbitmq.stream.Message;
import com.rabbitmq.stream.OffsetSpecification;
import com.rabbitmq.stream.Producer;
import com.rabbitmq.stream.StreamException;
import com.rabbitmq.stream.compression.Compression;
import java.time.Duration;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;

/**
 * Deduplicates, resumes from a stored offset and shares a super stream with RabbitMQ's Java stream
 * client, which fails over by itself. The argument is the port of a load balancer. The caller kills
 * the node of all connections after `ready`, and sends a line.
 */
public final class Streams {
  private static final long LIMIT_SECONDS = 100;
  /** The members of the group that have received each invoice. */
  private static final Map<Integer, Set<String>> receivers = new ConcurrentHashMap<>();

  private static Environment environment;
  private static int invoiceCount;

  public static void main(String[] arguments) throws Exception {
    // With the host `localhost`, the client would ignore the advertised address.
    var builder = Environment.builder().host("127.0.0.1").port(Integer.parseInt(arguments[0]));
    // The default has one thread per core. If recovering members take all of them, a member that
    // has become active cannot query its offset, and blocks the responses to the other members.
    builder.scheduledExecutorService(Executors.newScheduledThreadPool(32));
    try (Environment opened = builder.build()) {
      environment = opened;
      compress();
      failOver();
    } catch (Exception error) {
      error.printStackTrace();
      // The scheduler's threads would keep the process running.
      System.exit(1);
    }
    System.out.println("{\"errors\": []}");
    System.exit(0);
  }

  private static void compress() throws Exception {
    environment.streamCreator().stream("compressed").create();
    int count = 0;
    for (Compression compression : Compression.values()) {
      var builder = environment.producerBuilder().stream("compressed").subEntrySize(10);
      try (Producer producer = builder.compression(compression).build()) {
        publish(producer, count, ++count);
      }
    }
    read("compressed", 0, count).close();
  }

  private static void failOver() throws Exception {
    environment.streamCreator().stream("orders").create();
    Producer orders = environment.producerBuilder().stream("orders").name("shop").build();
    publish(orders, 0, 20);
    try (Consumer reader = read("orders", 0, 20)) {
      reader.store(9);
      await("the stored offset", () -> reader.storedOffset() == 9);
    }
    environment.streamCreator().name("invoices").superStream().partitions(3).creator().create();
    var builder = environment.producerBuilder().superStream("invoices").name("shop");
    Producer invoices = builder.routing(it -> "" + number(it) % 3).key().producerBuilder().build();
    Consumer first = join("first");
    join("second");
    share(invoices, Set.of(2));

    System.out.println("ready");
    System.in.read();

    // The first ten of these messages are duplicates.
    publish(orders, 10, 40);
    // The client rejoins each partition in any order, so one member may get all of them, as in
    // RabbitMQ (decision 0187).
    share(invoices, Set.of(1, 2));
    read("orders", 10, 40).close();
    first.close();
    share(invoices, Set.of(1));
    join("third");
    share(invoices, Set.of(2));
  }

  /** Each number is the body and the publishing id of one message. */
  private static void publish(Producer producer, int first, int end) throws Exception {
    for (int number = first; number < end; number++) {
      byte[] body = Integer.toString(number).getBytes();
      Message message = producer.messageBuilder().publishingId(number).addData(body).build();
      await(
          "the confirm of " + number,
          () -> {
            var isConfirmed = new CompletableFuture<Boolean>();
            producer.send(message, status -> isConfirmed.complete(status.isConfirmed()));
            return isConfirmed.get(LIMIT_SECONDS, TimeUnit.SECONDS);
          });
    }
  }

  /** Starts after the stored offset, and expects exactly these numbers. */
  private static Consumer read(String stream, int first, int end) throws Exception {
    var numbers = new LinkedBlockingQueue<Integer>();
    var builder = environment.consumerBuilder().stream(stream).name("reader");
    builder.offset(OffsetSpecification.first());
    trackManually(builder);
    Consumer consumer = builder.messageHandler((context, it) -> numbers.add(number(it))).build();
    for (int expected = first; expected < end; expected++) {
      Integer found = numbers.poll(LIMIT_SECONDS, TimeUnit.SECONDS);
      if (found == null || found != expected) {
        throw new IllegalStateException(stream + " has " + found + " instead of " + expected);
      }
    }
    return consumer;
  }

  /** The client's periodic check stores 0 if it finds no offset, which skips the first message. */
  private static void trackManually(ConsumerBuilder builder) {
    builder.manualTrackingStrategy().checkInterval(Duration.ZERO);
  }

  private static Consumer join(String member) {
    var builder = environment.consumerBuilder().superStream("invoices").name("billing");
    builder.singleActiveConsumer().offset(OffsetSpecification.first());
    trackManually(builder);
    builder.messageHandler(
        (context, it) -> {
          receivers.computeIfAbsent(number(it), key -> ConcurrentHashMap.newKeySet()).add(member);
          context.storeOffset();
        });
    return builder.build();
  }

  /** Publishes to each partition until this many members divide them. No invoice may be lost. */
  private static void share(Producer invoices, Set<Integer> members) throws Exception {
    await(
        members + " members to share the partitions",
        () -> {
          int first = invoiceCount;
          invoiceCount += 3;
          publish(invoices, first, invoiceCount);
          await("all invoices", () -> receivers.size() == invoiceCount);
          var round = Stream.of(first, first + 1, first + 2);
          var names = round.flatMap(it -> receivers.get(it).stream()).toList();
          return names.size() == 3 && members.contains(Set.copyOf(names).size());
        });
  }

  private static int number(Message message) {
    return Integer.parseInt(new String(message.getBodyAsBinary()));
  }

  private static void await(String what, Callable<Boolean> condition) throws Exception {
    long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(LIMIT_SECONDS);
    StreamException cause = null;
    while (System.nanoTime() < deadline) {
      try {
        if (condition.call()) {
          return;
        }
      } catch (StreamException error) {
        cause = error;
      }
      Thread.sleep(100);
    }
    throw new IllegalStateException("timed out waiting for " + what, cause);
  }
}
