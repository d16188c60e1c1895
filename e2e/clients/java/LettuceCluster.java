import io.lettuce.core.RedisCommandExecutionException;
import io.lettuce.core.RedisURI;
import io.lettuce.core.SslOptions;
import io.lettuce.core.cluster.ClusterClientOptions;
import io.lettuce.core.cluster.ClusterTopologyRefreshOptions;
import io.lettuce.core.cluster.RedisClusterClient;
import io.lettuce.core.cluster.api.async.RedisAdvancedClusterAsyncCommands;
import java.io.File;
import java.io.OutputStream;
import java.time.Duration;
import java.util.Arrays;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/** Writes through Lettuce's cluster client until stdin is closed. See ../README.md for arguments and output. */
public final class LettuceCluster {
  private static final boolean IS_PATIENT = System.getenv("KV_PATIENT") != null;

  private LettuceCluster() {}

  /** Lettuce follows redirects, but leaves it to the application to retry after CLUSTERDOWN. */
  private static void write(RedisAdvancedClusterAsyncCommands<String, String> commands, int number, int retries) {
    commands.set("LettuceCluster:" + number, String.valueOf(number)).whenComplete((reply, error) -> {
      if (retries > 0 && error instanceof RedisCommandExecutionException && error.getMessage().startsWith("CLUSTERDOWN")) {
        CompletableFuture.delayedExecutor(200, TimeUnit.MILLISECONDS).execute(() -> write(commands, number, retries - 1));
      } else {
        System.out.println(error == null ? "ok " + number : "error " + number + " " + error);
      }
    });
  }

  public static void main(String[] arguments) throws Exception {
    var caFile = System.getenv("KV_CA_FILE");
    var places = Arrays.stream(arguments[0].split(",")).map(address -> {
      var place = RedisURI.create("redis://" + address);
      place.setSsl(caFile != null);
      place.setUsername(System.getenv("KV_USER"));
      if (!arguments[2].isEmpty()) {
        place.setPassword(arguments[2].toCharArray());
      }
      return place;
    });
    var options = ClusterClientOptions.builder();
    if (caFile != null) {
      options.sslOptions(SslOptions.builder().trustManager(new File(caFile)).build());
    }
    if (IS_PATIENT) {
      options.topologyRefreshOptions(ClusterTopologyRefreshOptions.builder().enablePeriodicRefresh(Duration.ofSeconds(5)).build());
    }
    var client = RedisClusterClient.create(places.toList());
    client.setOptions(options.build());
    var commands = client.connect().async();
    var writer = new Thread(() -> {
      for (var next = 0; ; next++) {
        write(commands, next, IS_PATIENT ? 100 : 0);
        try {
          Thread.sleep(20);
        } catch (InterruptedException error) {
          return;
        }
      }
    });
    writer.start();
    System.in.transferTo(OutputStream.nullOutputStream());
    System.exit(0);
  }
}
