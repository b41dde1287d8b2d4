package shop;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;

/** A shop whose pages need no mail server. Spring's health endpoint checks that server anyway. */
@SpringBootApplication
@RestController
public class Shop {
    @GetMapping("/about")
    String about() {
        return "ok";
    }

    public static void main(String[] arguments) {
        SpringApplication.run(Shop.class, arguments);
    }
}
