import jakarta.jms.JMSConsumer;
import jakarta.jms.JMSContext;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.Queue;
import java.util.BitSet;
import java.util.Objects;
import org.apache.qpid.jms.JmsConnectionFactory;

/**
 * Publishes, consumes and makes a request with Qpid JMS, which fails over by itself. The argument
 * lists the nodes' addresses. The caller kills the first node after `ready`, and sends a line.
 */
public final class Orders {
  private static final long LIMIT_MILLIS = 100_000;

  public static void main(String[] arguments) throws Exception {
    String uri = "failover:(amqp://" + arguments[0].replace(",", ",amqp://") + ")";
    try (JMSContext context = new JmsConnectionFactory("guest", "guest", uri).createContext()) {
      Queue orders = context.createQueue("/queues/orders");
      JMSConsumer consumer = context.createConsumer(orders);
      BitSet received = new BitSet();
      for (int first : new int[] {0, 20}) {
        for (int number = first; number < first + 20; number++) {
          context.createProducer().setProperty("number", number).send(orders, "order");
        }
        // The other orders of the first round are still unsettled when the node is killed.
        while (received.nextClearBit(0) < (first == 0 ? 10 : 40)) {
          received.set(receive(consumer).getIntProperty("number"));
        }
        request(context, context.createQueue("/queues/requests-" + first));
        if (first == 0) {
          System.out.println("ready");
          System.in.read();
        }
      }
    }
    System.out.println("{\"errors\": []}");
  }

  private static void request(JMSContext context, Queue requests) throws JMSException {
    Queue replies = context.createTemporaryQueue();
    try (var server = context.createConsumer(requests);
        var client = context.createConsumer(replies)) {
      Message sent = context.createTextMessage("ping");
      context.createProducer().setJMSReplyTo(replies).send(requests, sent);
      Message request = receive(server);
      var producer = context.createProducer().setJMSCorrelationID(request.getJMSMessageID());
      producer.send(request.getJMSReplyTo(), request.getBody(String.class) + "!");
      Message reply = receive(client);
      if (!sent.getJMSMessageID().equals(reply.getJMSCorrelationID())
          || !"ping!".equals(reply.getBody(String.class))) {
        throw new IllegalStateException("wrong reply: " + reply);
      }
    }
  }

  private static Message receive(JMSConsumer consumer) {
    return Objects.requireNonNull(consumer.receive(LIMIT_MILLIS), "no message has arrived");
  }
}
