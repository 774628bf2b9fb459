import org.apache.activemq.artemis.api.core.QueueConfiguration;
import org.apache.activemq.artemis.api.core.RoutingType;
import org.apache.activemq.artemis.core.config.impl.ConfigurationImpl;
import org.apache.activemq.artemis.core.server.ActiveMQServers;
import org.apache.activemq.artemis.core.settings.impl.AddressSettings;

/** Runs Artemis at the given address until it reads a line, and then reports on its queue `relay`. */
public final class Artemis {
  public static void main(String[] arguments) throws Exception {
    var settings = new AddressSettings().setAutoCreateAddresses(false).setAutoCreateQueues(false);
    var configuration =
        new ConfigurationImpl()
            .setSecurityEnabled(false)
            .setJMXManagementEnabled(false)
            .addAddressSetting("#", settings)
            .addAcceptorConfiguration("amqp", "tcp://" + arguments[0] + "?protocols=AMQP");
    var server = ActiveMQServers.newActiveMQServer(configuration, false);
    server.start();
    var relay = QueueConfiguration.of("relay").setRoutingType(RoutingType.ANYCAST);
    var queue = server.createQueue(relay.setAutoCreateAddress(true));
    System.out.println("ready");
    System.in.read();
    System.out.println("{\"messages\": " + queue.getMessageCount() + "}");
    System.exit(0);
  }
}
