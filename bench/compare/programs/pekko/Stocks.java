import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.HexFormat;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ThreadLocalRandom;
import org.apache.pekko.actor.ActorSystem;
import org.apache.pekko.actor.typed.ActorRef;
import org.apache.pekko.actor.typed.Scheduler;
import org.apache.pekko.actor.typed.javadsl.Adapter;
import org.apache.pekko.actor.typed.javadsl.AskPattern;
import org.apache.pekko.persistence.typed.PersistenceId;
import org.apache.pekko.persistence.typed.javadsl.CommandHandler;
import org.apache.pekko.persistence.typed.javadsl.EventHandler;
import org.apache.pekko.persistence.typed.javadsl.EventSourcedBehavior;
import org.apache.pekko.serialization.JSerializer;

/** Pekko: one event-sourced actor per stock, started by its first command. Harness.java runs it. */
public class Stocks {
  static final String SOLD_OUT = "";

  record Reserve(long units, ActorRef<String> replyTo) {}

  record Reserved(String reservation, long units) {}

  /** The state is the number of free units. */
  static class Stock extends EventSourcedBehavior<Reserve, Reserved, Long> {
    Stock(int key) {
      super(PersistenceId.of("Stock", Integer.toString(key)));
    }

    @Override
    public Long emptyState() {
      return 1_000_000_000_000L;
    }

    @Override
    public CommandHandler<Reserve, Reserved, Long> commandHandler() {
      return (free, command) -> {
        if (command.units() > free) return Effect().reply(command.replyTo(), SOLD_OUT);
        var token = new byte[16];
        ThreadLocalRandom.current().nextBytes(token);
        var id = HexFormat.of().formatHex(token);
        return Effect().persist(new Reserved(id, command.units())).thenReply(command.replyTo(), after -> id);
      };
    }

    @Override
    public EventHandler<Long, Reserved> eventHandler() {
      return (free, event) -> free - event.units();
    }
  }

  public static class Binary extends JSerializer {
    @Override
    public int identifier() {
      return 1000;
    }

    @Override
    public boolean includeManifest() {
      return false;
    }

    @Override
    public byte[] toBinary(Object object) {
      var event = (Reserved) object;
      var id = event.reservation().getBytes(StandardCharsets.UTF_8);
      return ByteBuffer.allocate(Long.BYTES + id.length).putLong(event.units()).put(id).array();
    }

    @Override
    public Object fromBinaryJava(byte[] bytes, Class<?> manifest) {
      var buffer = ByteBuffer.wrap(bytes);
      long units = buffer.getLong();
      return new Reserved(StandardCharsets.UTF_8.decode(buffer).toString(), units);
    }
  }

  final ActorSystem system = ActorSystem.create();
  private final Scheduler scheduler = Adapter.toTyped(system).scheduler();
  private final ConcurrentHashMap<Integer, ActorRef<Reserve>> stocks = new ConcurrentHashMap<>();

  ActorRef<Reserve> get(int key) {
    return stocks.computeIfAbsent(key, absent -> Adapter.spawnAnonymous(system, new Stock(key)));
  }

  CompletionStage<String> reserve(ActorRef<Reserve> stock, long units) {
    return AskPattern.ask(stock, replyTo -> new Reserve(units, replyTo), Duration.ofMinutes(1), scheduler);
  }
}
