import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.URI;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Map;
import java.util.Scanner;
import java.util.TreeMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.stream.Collectors;
import org.apache.pekko.actor.typed.ActorRef;
import org.apache.pekko.persistence.jdbc.journal.JdbcAsyncWriteJournal;

/** The TCP front end, the in-process load and the control channel, as ../harness.py describes them. */
public class Harness {
  static final int DONE = 0, REJECTED = 1, FAILED = 2;
  static Stocks stocks;

  interface Job {
    void run() throws IOException, InterruptedException;
  }

  static void inThread(Job job) {
    new Thread(() -> {
      try {
        job.run();
      } catch (IOException | InterruptedException error) {
        error.printStackTrace();
      }
    }).start();
  }

  static void serve(Socket socket) throws IOException {
    socket.setTcpNoDelay(true);
    var replies = new LinkedBlockingQueue<String>(); // The driver bounds the requests in flight.
    inThread(() -> {
      for (var batch = new ArrayList<String>(); ; batch.clear()) {
        batch.add(replies.take());
        replies.drainTo(batch);
        socket.getOutputStream().write(String.join("", batch).getBytes());
      }
    });
    inThread(() -> {
      var requests = new BufferedReader(new InputStreamReader(socket.getInputStream()));
      for (String line; (line = requests.readLine()) != null; ) {
        var words = line.split(" ");
        stocks.reserve(stocks.get(Integer.parseInt(words[1])), Long.parseLong(words[2]), Stocks.NO_KEY)
            .whenCompleteAsync((id, failure) -> {
              int status = failure != null ? FAILED : id.equals(Stocks.SOLD_OUT) ? REJECTED : DONE;
              replies.add(words[0] + " " + status + "\n");
            }, Runnable::run);
      }
    });
  }

  /** Calls again after each reply, until the time is up. */
  static class Caller {
    long replies;

    void call(ActorRef<Stocks.Reserve> stock, boolean keyed, long untilNs, CountDownLatch finished) {
      stocks.reserve(stock, 1, keyed ? Stocks.newId() : Stocks.NO_KEY).whenCompleteAsync((id, failure) -> {
        if (failure != null) {
          failure.printStackTrace();
          Runtime.getRuntime().halt(1);
        }
        replies++;
        if (System.nanoTime() < untilNs) call(stock, keyed, untilNs, finished);
        else finished.countDown();
      }, Runnable::run); // Scala's whenComplete is asynchronous: on two cores, a new thread for each reply.
    }
  }

  static String peak(int entities, boolean keyed, int count, long forMs) throws InterruptedException {
    var callers = new Caller[count];
    var finished = new CountDownLatch(count);
    long beginNs = System.nanoTime();
    for (int number = 0; number < count; number++) {
      callers[number] = new Caller();
      callers[number].call(stocks.get(number % entities), keyed, beginNs + forMs * 1_000_000, finished);
    }
    finished.await();
    double seconds = (System.nanoTime() - beginNs) / 1e9;
    var acknowledged = new TreeMap<Integer, Long>();
    for (int number = 0; number < count; number++) acknowledged.merge(number % entities, callers[number].replies, Long::sum);
    return "{\"seconds\": " + seconds + ", \"acknowledged\": " + json(acknowledged) + "}";
  }

  static String repeat() {
    var first = stocks.reserve(stocks.get(0), 1, "repeated").toCompletableFuture();
    var second = stocks.reserve(stocks.get(0), 1, "repeated").toCompletableFuture();
    return "[\"%s\", \"%s\"]".formatted(first.join(), second.join());
  }

  static String stored(String url) throws SQLException {
    var counts = new TreeMap<String, Long>();
    try (var connection = DriverManager.getConnection(url)) {
      var rows = connection.createStatement().executeQuery("SELECT persistence_id, count(*) FROM event_journal GROUP BY 1");
      while (rows.next()) counts.put(rows.getString(1).split("\\|")[1], rows.getLong(2));
    }
    return json(counts);
  }

  /** Creates the tables as the plugin ships them, without those for durable state. */
  static void createTables(String url) throws IOException, SQLException {
    var schema = Harness.class.getResourceAsStream("schema/postgres/postgres-create-schema.sql");
    try (var connection = DriverManager.getConnection(url)) {
      if (connection.getMetaData().getTables(null, null, "event_journal", null).next()) return;
      for (var statement : new String(schema.readAllBytes()).split(";")) {
        if (!statement.contains("durable_state")) connection.createStatement().execute(statement);
      }
    }
  }

  static String json(Map<?, ?> map) {
    return map.entrySet().stream()
        .map(each -> "\"" + each.getKey() + "\": " + (each.getValue() instanceof String text ? '"' + text + '"' : each.getValue()))
        .collect(Collectors.joining(", ", "{", "}"));
  }

  static String description() {
    var config = stocks.system.settings().config();
    var settings = new TreeMap<String, String>();
    for (var name : new String[] {"batchSize", "parallelism", "write-response-global-order"}) {
      settings.put(name, config.getString("jdbc-journal." + name));
    }
    settings.put("dispatcher throughput", config.getString("pekko.actor.default-dispatcher.throughput"));
    settings.put("setup", Stocks.SETUP);
    settings.put("JVM", System.getProperty("options"));
    var versions = new TreeMap<>(Map.of("Java", System.getProperty("java.version")));
    versions.put("pgjdbc", org.postgresql.Driver.class.getPackage().getImplementationVersion());
    versions.put("pekko", config.getString("pekko.version"));
    versions.put("pekko-persistence-jdbc", JdbcAsyncWriteJournal.class.getPackage().getImplementationVersion());
    return "{\"versions\": " + json(versions) + ", \"settings\": " + json(settings) + "}";
  }

  public static void main(String[] arguments) throws Exception {
    var database = URI.create(arguments[1]);
    var url = "jdbc:postgresql://%s:%d%s?user=%s&reWriteBatchedInserts=true"
        .formatted(database.getHost(), database.getPort(), database.getPath(), database.getUserInfo());
    System.setProperty("database", url);
    createTables(url);
    stocks = new Stocks();
    var listener = new ServerSocket(Integer.parseInt(arguments[0]), 50, InetAddress.getByName("127.0.0.1"));
    inThread(() -> {
      while (true) serve(listener.accept());
    });
    System.out.println(description());
    for (var input = new Scanner(System.in); input.hasNext(); ) {
      System.out.println(switch (input.next()) {
        case "peak" -> {
          input.nextLong(); // Only workflows use the first key.
          yield peak(input.nextInt(), input.nextInt() != 0, input.nextInt(), input.nextLong());
        }
        case "repeat" -> repeat();
        case "stored" -> stored(url);
        default -> throw new IllegalArgumentException("unknown request");
      });
    }
    System.exit(0);
  }
}
