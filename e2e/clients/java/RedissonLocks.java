import java.io.IOException;
import java.io.OutputStream;
import java.util.List;
import java.util.stream.IntStream;
import org.redisson.Redisson;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/**
 * Two Redisson clients with default settings compete for locks until stdin is closed. A lock that is granted twice
 * or is not renewed is reported as lost. See ../README.md for arguments and output.
 */
public final class RedissonLocks {
  private static final String PREFIX = "order:" + ProcessHandle.current().pid() + "-";

  /** The first client holds these locks throughout, so Redisson must renew them. */
  private static final List<String> HELD = IntStream.range(0, 8).mapToObj(n -> PREFIX + "held-" + n).toList();

  private RedissonLocks() {}

  public static void main(String[] arguments) throws Exception {
    var holder = connect(arguments[0], arguments[2]);
    var rival = connect(arguments[0], arguments[2]);
    HELD.forEach(name -> holder.getLock(name).lock());
    var input = new Thread(() -> {
      try {
        System.in.transferTo(OutputStream.nullOutputStream());
      } catch (IOException error) {
        // Standard input was closed.
      }
    });
    input.start();
    for (var number = 1; input.isAlive(); number++) {
      try {
        compete(holder, rival, number);
        System.out.println("ok " + number);
      } catch (RuntimeException error) { // continue, as a real application would
        System.out.println("error " + number + " " + String.valueOf(error).lines().findFirst().orElse(""));
      }
      Thread.sleep(20);
    }
    awaitRenewal(holder);
    for (var name : HELD) {
      try {
        holder.getLock(name).unlock();
      } catch (RuntimeException error) {
        System.out.println("lost 0 " + name + " cannot be unlocked: " + error);
      }
    }
    System.exit(0);
  }

  private static RedissonClient connect(String address, String password) {
    var config = new Config();
    config.useSingleServer().setAddress("redis://" + (password.isEmpty() ? "" : ":" + password + "@") + address);
    return Redisson.create(config);
  }

  private static void compete(RedissonClient holder, RedissonClient rival, int number) {
    var lock = holder.getLock(PREFIX + number);
    if (!lock.tryLock()) {
      throw new IllegalStateException("a free lock was refused");
    }
    for (var name : List.of(lock.getName(), HELD.get(number % HELD.size()))) {
      if (rival.getLock(name).tryLock()) {
        System.out.println("lost " + number + " " + name + " was granted twice");
      }
    }
    lock.unlock();
  }

  /** Waits until each held lock has been renewed once more, or has expired. */
  private static void awaitRenewal(RedissonClient holder) throws InterruptedException {
    var before = HELD.stream().map(name -> holder.getBucket(name).getExpireTime()).toList();
    for (var n = 0; n < HELD.size(); n++) {
      while (before.get(n) > 0 && holder.getBucket(HELD.get(n)).getExpireTime() == before.get(n)) {
        Thread.sleep(100);
      }
    }
  }
}
