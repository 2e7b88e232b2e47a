// Send the requests on standard input with one default HttpClient. See ../test_clients.py.

import java.io.ByteArrayInputStream;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.util.Base64;

public class Client {
    public static void main(String[] arguments) throws Exception {
        var client = HttpClient.newHttpClient();
        for (String line : new String(System.in.readAllBytes()).split("\n")) {
            String[] parts = line.split(" ", -1);
            byte[] body = Base64.getDecoder().decode(parts[3]);
            var publisher = switch (parts[2]) {
                case "sized" -> BodyPublishers.ofByteArray(body);
                case "streamed" -> BodyPublishers.ofInputStream(() -> new ByteArrayInputStream(body));
                default -> BodyPublishers.noBody();
            };
            var request = HttpRequest.newBuilder(URI.create(parts[1])).method(parts[0], publisher);
            var response = client.send(request.build(), BodyHandlers.ofByteArray());
            System.out.println(
                response.statusCode() + " " + Base64.getEncoder().encodeToString(response.body()));
        }
    }
}
