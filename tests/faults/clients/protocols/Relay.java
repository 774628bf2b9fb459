import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.PrintStream;
import java.net.InetSocketAddress;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.springframework.messaging.Message;
import org.springframework.messaging.simp.SimpMessagingTemplate;
import org.springframework.messaging.simp.broker.BrokerAvailabilityEvent;
import org.springframework.messaging.simp.stomp.StompBrokerRelayMessageHandler;
import org.springframework.messaging.simp.stomp.StompCommand;
import org.springframework.messaging.simp.stomp.StompHeaderAccessor;
import org.springframework.messaging.simp.stomp.StompReactorNettyCodec;
import org.springframework.messaging.support.ExecutorSubscribableChannel;
import org.springframework.messaging.support.MessageBuilder;
import org.springframework.messaging.tcp.reactor.ReactorNettyTcpClient;

/**
 * Runs Spring's STOMP broker relay, and plays the browsers on its channels. The argument lists the
 * nodes' addresses. It prints `ready` when messages flow. The caller then kills the first node and
 * sends a line, and this program prints its report as JSON.
 */
public final class Relay {
  private static final long LIMIT_SECONDS = 100;

  private final ExecutorSubscribableChannel fromBrowsers = new ExecutorSubscribableChannel();
  private final ExecutorSubscribableChannel fromApplication = new ExecutorSubscribableChannel();
  private final AtomicInteger outages = new AtomicInteger();
  /** The frames that the browsers have received, and the changes of the broker's availability. */
  private final Set<String> events = new LinkedHashSet<>();

  public static void main(String[] arguments) {
    PrintStream report = System.out;
    // Reactor logs to the standard output.
    System.setOut(System.err);
    try {
      new Relay().run(arguments[0].split(","), report);
      System.exit(0);
    } catch (Exception error) {
      error.printStackTrace();
      System.exit(1);
    }
  }

  private void run(String[] nodes, PrintStream report) throws Exception {
    start(nodes);
    await("available after 0 outages");
    broadcast("before", List.of("ann", "bob"));
    send("ann", StompCommand.SEND, Map.of("destination", "/queue/orders", "receipt", "stored"), "order");
    await("ann RECEIPT stored");
    report.println("ready");
    System.in.read();

    // The relay reconnects only its own session. Browsers get an error, and connect again.
    await("ann ERROR");
    await("available after 1 outages");
    broadcast("after", List.of("ann-2", "bob-2"));
    subscribe("bob-2", "/queue/orders");
    await("bob-2 MESSAGE order");
    report.println("{\"errors\": []}");
  }

  private void start(String[] nodes) {
    var toBrowsers = new ExecutorSubscribableChannel();
    toBrowsers.subscribe(this::receive);
    var prefixes = List.of("/topic", "/queue");
    var relay = new StompBrokerRelayMessageHandler(fromBrowsers, toBrowsers, fromApplication, prefixes);
    relay.setTcpClient(
        new ReactorNettyTcpClient<>(
            client -> client.remoteAddress(() -> address(nodes[outages.get() % nodes.length])),
            new StompReactorNettyCodec()));
    relay.setApplicationEventPublisher(
        event -> {
          if (((BrokerAvailabilityEvent) event).isBrokerAvailable()) {
            add("available after " + outages.get() + " outages");
          } else {
            outages.incrementAndGet();
          }
        });
    relay.start();
  }

  private static InetSocketAddress address(String node) {
    String[] parts = node.split(":");
    return new InetSocketAddress(parts[0], Integer.parseInt(parts[1]));
  }

  /** Connects new browsers, all of which must receive a message of the application. */
  private void broadcast(String text, List<String> browsers) throws InterruptedException {
    String topic = "/topic/news." + text;
    for (String browser : browsers) {
      send(browser, StompCommand.CONNECT, Map.of("accept-version", "1.1,1.2"), "");
      await(browser + " CONNECTED");
      subscribe(browser, topic);
    }
    new SimpMessagingTemplate(fromApplication).convertAndSend(topic, text.getBytes(UTF_8));
    for (String browser : browsers) {
      await(browser + " MESSAGE " + text);
    }
  }

  private void subscribe(String browser, String destination) throws InterruptedException {
    var headers = Map.of("destination", destination, "id", destination, "receipt", destination);
    send(browser, StompCommand.SUBSCRIBE, headers, "");
    await(browser + " RECEIPT " + destination);
  }

  private void send(String browser, StompCommand command, Map<String, String> headers, String body) {
    var frame = StompHeaderAccessor.create(command);
    frame.setSessionId(browser);
    headers.forEach(frame::setNativeHeader);
    if (headers.containsKey("destination")) {
      frame.setDestination(headers.get("destination"));
    }
    if (command == StompCommand.SEND) {
      frame.setNativeHeader("persistent", "true");
    }
    frame.setLeaveMutable(true);
    fromBrowsers.send(MessageBuilder.createMessage(body.getBytes(UTF_8), frame.getMessageHeaders()));
  }

  private void receive(Message<?> message) {
    var frame = StompHeaderAccessor.wrap(message);
    String event = frame.getSessionId() + " " + frame.getCommand();
    if (frame.getCommand() == StompCommand.MESSAGE) {
      event += " " + new String((byte[]) message.getPayload(), UTF_8);
    } else if (frame.getCommand() == StompCommand.RECEIPT) {
      event += " " + frame.getReceiptId();
    }
    add(event);
  }

  private synchronized void add(String event) {
    events.add(event);
    notifyAll();
  }

  private synchronized void await(String event) throws InterruptedException {
    long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(LIMIT_SECONDS);
    while (!events.contains(event)) {
      long left = deadline - System.nanoTime();
      if (left <= 0) {
        throw new IllegalStateException("waited for `" + event + "`, but saw only " + events);
      }
      TimeUnit.NANOSECONDS.timedWait(this, left);
    }
  }
}
