import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.HashMap;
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
  static final String SOLD_OUT = "", NO_KEY = "";
  static final int ID_CHARS = 32;

  /** The request is the idempotency key. */
  record Reserve(long units, String request, ActorRef<String> replyTo) {}

  record Reserved(String reservation, long units, String request) {}

  /** Mutable, which Pekko allows and which saves a copy per event. */
  static class State {
    long free = 1_000_000_000_000L;
    final HashMap<String, String> replies = new HashMap<>();
  }

  static String newId() {
    var token = new byte[ID_CHARS / 2];
    ThreadLocalRandom.current().nextBytes(token);
    return HexFormat.of().formatHex(token);
  }

  static class Stock extends EventSourcedBehavior<Reserve, Reserved, State> {
    Stock(int key) {
      super(PersistenceId.of("Stock", Integer.toString(key)));
    }

    @Override
    public State emptyState() {
      return new State();
    }

    @Override
    public CommandHandler<Reserve, Reserved, State> commandHandler() {
      return (state, command) -> {
        var earlier = command.request().isEmpty() ? null : state.replies.get(command.request());
        if (earlier != null) return Effect().reply(command.replyTo(), earlier);
        if (command.units() > state.free) return Effect().reply(command.replyTo(), SOLD_OUT);
        var event = new Reserved(newId(), command.units(), command.request());
        return Effect().persist(event).thenReply(command.replyTo(), after -> event.reservation());
      };
    }

    @Override
    public EventHandler<State, Reserved> eventHandler() {
      return (state, event) -> {
        state.free -= event.units();
        if (!event.request().isEmpty()) state.replies.put(event.request(), event.reservation());
        return state;
      };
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
      var ids = event.reservation().concat(event.request()).getBytes(StandardCharsets.UTF_8);
      return ByteBuffer.allocate(Long.BYTES + ids.length).putLong(event.units()).put(ids).array();
    }

    @Override
    public Object fromBinaryJava(byte[] bytes, Class<?> manifest) {
      var buffer = ByteBuffer.wrap(bytes);
      long units = buffer.getLong();
      var ids = StandardCharsets.UTF_8.decode(buffer).toString();
      return new Reserved(ids.substring(0, ID_CHARS), units, ids.substring(ID_CHARS));
    }
  }

  final ActorSystem system = ActorSystem.create();
  private final Scheduler scheduler = Adapter.toTyped(system).scheduler();
  private final ConcurrentHashMap<Integer, ActorRef<Reserve>> stocks = new ConcurrentHashMap<>();

  ActorRef<Reserve> get(int key) {
    return stocks.computeIfAbsent(key, absent -> Adapter.spawnAnonymous(system, new Stock(key)));
  }

  CompletionStage<String> reserve(ActorRef<Reserve> stock, long units, String request) {
    return AskPattern.ask(stock, replyTo -> new Reserve(units, request, replyTo), Duration.ofMinutes(1), scheduler);
  }
}
