import com.typesafe.config.ConfigFactory;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ThreadLocalRandom;
import org.apache.pekko.actor.ActorSystem;
import org.apache.pekko.actor.Props;
import org.apache.pekko.actor.typed.ActorRef;
import org.apache.pekko.actor.typed.Scheduler;
import org.apache.pekko.actor.typed.javadsl.Adapter;
import org.apache.pekko.actor.typed.javadsl.AskPattern;
import org.apache.pekko.persistence.AbstractPersistentActor;
import org.apache.pekko.persistence.typed.PersistenceId;
import org.apache.pekko.persistence.typed.javadsl.CommandHandler;
import org.apache.pekko.persistence.typed.javadsl.EventHandler;
import org.apache.pekko.persistence.typed.javadsl.EventSourcedBehavior;
import org.apache.pekko.serialization.JSerializer;

/**
 * Pekko: one event-sourced actor per stock, started by its first command. Harness.java runs it.
 *
 * <p>The system property {@code setup} selects the actor: {@code persist} or {@code persistAsync}.
 */
public class Stocks {
  static final String SOLD_OUT = "", NO_KEY = "";
  static final int ID_CHARS = 32;
  static final String SETUP = System.getProperty("setup");

  /** The request is the idempotency key. */
  record Reserve(long units, String request, ActorRef<String> replyTo) {}

  record Reserved(String reservation, long units, String request) {}

  /** Mutable, which Pekko allows and which saves a copy per event. */
  static class State {
    long free = 1_000_000_000_000L;
    final HashMap<String, String> replies = new HashMap<>();

    /** The reply to a repeated or rejected command, or null if the command must store an event. */
    String replyWithoutEvent(Reserve command) {
      var earlier = replies.get(command.request());
      if (earlier != null) return earlier;
      if (command.units() > free) return SOLD_OUT;
      return null;
    }

    State apply(Reserved event) {
      free -= event.units();
      if (!event.request().isEmpty()) replies.put(event.request(), event.reservation());
      return this;
    }
  }

  static String newId() {
    var token = new byte[ID_CHARS / 2];
    ThreadLocalRandom.current().nextBytes(token);
    return HexFormat.of().formatHex(token);
  }

  /** A typed actor. Its next command waits for the commit, so only different entities share one. */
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
        var reply = state.replyWithoutEvent(command);
        if (reply != null) return Effect().reply(command.replyTo(), reply);
        var event = new Reserved(newId(), command.units(), command.request());
        return Effect().persist(event).thenReply(command.replyTo(), after -> event.reservation());
      };
    }

    @Override
    public EventHandler<State, Reserved> eventHandler() {
      return State::apply;
    }
  }

  /**
   * A classic actor, because typed ones have no {@code persistAsync}. It takes commands during a commit, and their
   * events share the next one. The state includes these pending events, so every reply waits until they are stored.
   */
  static class AsyncStock extends AbstractPersistentActor {
    private final String id;
    private final State state = new State();

    AsyncStock(int key) {
      id = PersistenceId.of("Stock", Integer.toString(key)).id();
    }

    @Override
    public String persistenceId() {
      return id;
    }

    @Override
    public Receive createReceiveRecover() {
      return receiveBuilder().match(Reserved.class, state::apply).build();
    }

    @Override
    public Receive createReceive() {
      return receiveBuilder().match(Reserve.class, this::reserve).build();
    }

    private void reserve(Reserve command) {
      var reply = state.replyWithoutEvent(command);
      if (reply != null) {
        deferAsync(reply, command.replyTo()::tell);
        return;
      }
      var event = new Reserved(newId(), command.units(), command.request());
      state.apply(event);
      persistAsync(event, stored -> command.replyTo().tell(stored.reservation()));
    }

    /** The state has an event that the journal lacks. Pekko stops the actor by itself only after a failed write. */
    @Override
    public void onPersistRejected(Throwable cause, Object event, long sequenceNumber) {
      getContext().stop(getSelf());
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

  final ActorSystem system = ActorSystem.create("stocks", ConfigFactory.load().getConfig(SETUP).withFallback(ConfigFactory.load()));
  private final Scheduler scheduler = Adapter.toTyped(system).scheduler();
  private final ConcurrentHashMap<Integer, ActorRef<Reserve>> stocks = new ConcurrentHashMap<>();

  ActorRef<Reserve> get(int key) {
    return stocks.computeIfAbsent(key, this::spawn);
  }

  private ActorRef<Reserve> spawn(int key) {
    return switch (SETUP) {
      case "persist" -> Adapter.spawnAnonymous(system, new Stock(key));
      case "persistAsync" -> Adapter.toTyped(system.actorOf(Props.create(AsyncStock.class, () -> new AsyncStock(key))));
      default -> throw new IllegalArgumentException("unknown setup " + SETUP);
    };
  }

  CompletionStage<String> reserve(ActorRef<Reserve> stock, long units, String request) {
    return AskPattern.ask(stock, replyTo -> new Reserve(units, request, replyTo), Duration.ofMinutes(1), scheduler);
  }
}
