package app;

import java.util.concurrent.locks.LockSupport;
import java.util.function.BiConsumer;

/** The write loops that run.py describes. */
class Loops {
    static final String TOPOLOGY = System.getenv("TOPOLOGY");

    static void run(BiConsumer<String, String> push) {
        for (String key : System.getenv("KEYS").split(" ")) {
            new Thread(() -> {
                for (long number = 0; ; number++) {
                    try {
                        push.accept(key, Long.toString(number));
                        System.out.println("ok " + key + " " + number);
                    } catch (RuntimeException error) {
                        System.out.println("err " + key + " " + number + " " + error);
                    }
                    LockSupport.parkNanos(50_000_000);
                }
            }).start();
        }
    }
}
