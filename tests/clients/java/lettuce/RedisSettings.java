package app;

// guide: begin
import static java.time.Duration.ofSeconds;
import static java.util.concurrent.TimeUnit.MILLISECONDS;

import io.lettuce.core.*;
import io.lettuce.core.protocol.CommandHandler;
import io.lettuce.core.resource.*;
import io.netty.channel.Channel;
import java.util.List;
import org.springframework.boot.data.redis.autoconfigure.*;
import org.springframework.context.annotation.*;

@Configuration
class RedisSettings {
    @Bean
    ClientResourcesBuilderCustomizer sendOnce() {
        return resources -> resources.nettyCustomizer(new Guard())
            .reconnectDelay(Delay.exponential(ofSeconds(0), ofSeconds(1), 2, MILLISECONDS));
    }

    @Bean
    LettuceClientOptionsBuilderCustomizer keepAlive() {
        var probes = SocketOptions.KeepAliveOptions.builder()
            .enable().idle(ofSeconds(2)).interval(ofSeconds(1)).count(3).build();
        return options -> options.socketOptions(
            SocketOptions.builder().connectTimeout(ofSeconds(1)).keepAlive(probes).build());
    }

    /** Closes a connection after a timeout, and fails unanswered commands instead of resending them. */
    static class Guard implements NettyCustomizer {
        @Override
        public void afterChannelInitialized(Channel channel) {
            var unanswered = channel.pipeline().get(CommandHandler.class).getStack();
            var check = channel.eventLoop().scheduleWithFixedDelay(() -> {
                var oldest = unanswered.peek();
                if (oldest == null || !oldest.isDone()) return;
                channel.eventLoop().schedule(() -> {
                    if (unanswered.peek() == oldest) channel.close();
                }, 500, MILLISECONDS);
            }, 500, 500, MILLISECONDS);
            channel.closeFuture().addListener(closed -> {
                check.cancel(false);
                var error = new RedisConnectionException("Connection lost; the command may have run");
                List.copyOf(unanswered).forEach(command -> command.completeExceptionally(error));
            });
        }
    }
}
// guide: end
