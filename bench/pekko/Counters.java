import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.HexFormat;
import java.util.Scanner;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.LongAdder;
import java.util.stream.IntStream;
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

/** Pekko's side. Reads a line "entities callers milliseconds" for each turn, and answers "replies nanoseconds". */
public class Counters {
  record Reserve(long units, ActorRef<String> replyTo) {}

  record Reserved(String reservation, long units) {}

  /** As bench.pools.Counter: the state is what is free. */
  static class Counter extends EventSourcedBehavior<Reserve, Reserved, Long> {
    Counter(String id) {
      super(PersistenceId.of("Counter", id));
    }

    @Override
    public Long emptyState() {
      return 1_000_000_000_000L;
    }

    @Override
    public CommandHandler<Reserve, Reserved, Long> commandHandler() {
      return (free, command) -> {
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

  record Turn(Scheduler scheduler, long untilNs, LongAdder replies, CountDownLatch callers) {
    /** One caller: asks again after each reply, until the time is up. */
    void call(ActorRef<Reserve> target) {
      AskPattern.<Reserve, String>ask(target, replyTo -> new Reserve(1, replyTo), Duration.ofMinutes(1), scheduler)
          .whenCompleteAsync((id, failure) -> {
            if (failure != null) {
              failure.printStackTrace();
              Runtime.getRuntime().halt(1);
            }
            replies.increment();
            if (System.nanoTime() < untilNs) call(target);
            else callers.countDown();
          }, Runnable::run); // Scala's whenComplete is asynchronous: on two cores, a new thread for each reply.
    }
  }

  public static void main(String[] arguments) throws InterruptedException {
    // Run from source, these classes have a loader of their own, and Pekko looks for the serializer by name.
    Thread.currentThread().setContextClassLoader(Counters.class.getClassLoader());
    var system = ActorSystem.create();
    var scheduler = Adapter.toTyped(system).scheduler();
    var counters = IntStream.range(0, Integer.parseInt(arguments[0]))
        .mapToObj(number -> Adapter.spawnAnonymous(system, new Counter("pool-" + number)))
        .toList();
    var input = new Scanner(System.in);
    while (input.hasNext()) {
      int entities = input.nextInt(), callers = input.nextInt();
      long forNs = input.nextLong() * 1_000_000, beginNs = System.nanoTime();
      var turn = new Turn(scheduler, beginNs + forNs, new LongAdder(), new CountDownLatch(callers));
      for (int number = 0; number < callers; number++) turn.call(counters.get(number % entities));
      turn.callers().await();
      System.out.println(turn.replies() + " " + (System.nanoTime() - beginNs));
    }
    System.exit(0);
  }
}
