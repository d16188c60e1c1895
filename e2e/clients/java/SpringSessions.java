import io.lettuce.core.RedisURI;
import java.io.IOException;
import java.io.OutputStream;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import org.springframework.data.redis.connection.RedisConfiguration;
import org.springframework.data.redis.connection.RedisNode;
import org.springframework.data.redis.connection.RedisPassword;
import org.springframework.data.redis.connection.RedisSentinelConfiguration;
import org.springframework.data.redis.connection.RedisStandaloneConfiguration;
import org.springframework.data.redis.connection.lettuce.LettuceClientConfiguration;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.data.redis.core.RedisTemplate;
import org.springframework.data.redis.serializer.RedisSerializer;
import org.springframework.session.FindByIndexNameSessionRepository;
import org.springframework.session.Session;
import org.springframework.session.data.redis.RedisIndexedSessionRepository;

/** Keeps sessions with Spring Session until stdin is closed. See ../README.md for arguments and output. */
public final class SpringSessions {
  private static final Duration ANSWER_WITHIN = Duration.ofSeconds(2);

  private SpringSessions() {}

  public static void main(String[] arguments) throws Exception {
    var factory = new LettuceConnectionFactory(
        where(arguments[0].split(","), arguments[1], RedisPassword.of(arguments[2])),
        LettuceClientConfiguration.builder().commandTimeout(ANSWER_WITHIN).build());
    factory.afterPropertiesSet();
    factory.start();
    var template = new RedisTemplate<String, Object>();
    template.setConnectionFactory(factory);
    template.setKeySerializer(RedisSerializer.string());
    template.setHashKeySerializer(RedisSerializer.string());
    template.afterPropertiesSet();
    var sessions = new RedisIndexedSessionRepository(template);
    use(sessions);
    factory.destroy();
    System.exit(0);
  }

  private static RedisConfiguration where(String[] addresses, String master, RedisPassword password) {
    if (master.isEmpty()) {
      var address = RedisURI.create("redis://" + addresses[0]);
      var one = new RedisStandaloneConfiguration(address.getHost(), address.getPort());
      one.setPassword(password);
      return one;
    }
    var sentinels = new RedisSentinelConfiguration().master(master);
    for (var address : addresses) {
      sentinels.addSentinel(RedisNode.fromString(address));
    }
    sentinels.setPassword(password);
    sentinels.setSentinelPassword(password);
    return sentinels;
  }

  private static void use(RedisIndexedSessionRepository sessions) throws Exception {
    var ended = new AtomicBoolean();
    var input = new Thread(() -> {
      try {
        System.in.transferTo(OutputStream.nullOutputStream());
      } catch (IOException error) {
        // Standard input was closed.
      }
      ended.set(true);
    });
    input.setDaemon(true);
    input.start();
    List<String> kept = new ArrayList<>();
    for (var number = 1; !ended.get(); number++) {
      try {
        kept.add(keep(sessions, "user-" + number));
        System.out.println("ok " + number);
      } catch (RuntimeException error) { // continue, as a real application would
        System.out.println("error " + number + " " + String.valueOf(error).lines().findFirst().orElse(""));
      }
      Thread.sleep(5);
    }
    for (var id : kept) {
      if (sessions.findById(id) == null) {
        System.out.println("lost " + id);
      }
    }
  }

  /** Logs a user in, and finds the session by its id and by the user's name. */
  private static <S extends Session> String keep(FindByIndexNameSessionRepository<S> sessions, String user) {
    var session = sessions.createSession();
    session.setAttribute(FindByIndexNameSessionRepository.PRINCIPAL_NAME_INDEX_NAME, user);
    sessions.save(session);
    var id = session.changeSessionId(); // as Spring Security does at each login
    sessions.save(session);
    if (sessions.findById(id) == null || !sessions.findByPrincipalName(user).containsKey(id)) {
      throw new IllegalStateException("the session of " + user + " is not found");
    }
    return id;
  }
}
