package app;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.data.redis.core.StringRedisTemplate;

@SpringBootApplication
public class Main {
    public static void main(String[] args) {
        var template = SpringApplication.run(Main.class).getBean(StringRedisTemplate.class);
        Loops.run(template.opsForList()::rightPush);
    }
}
