import com.rabbitmq.client.ConnectionFactory;
import java.io.FileInputStream;
import java.io.InputStream;
import java.net.URI;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/** The servers that the arguments `URL... [CA_FILE]` name, and the checks of both programs. */
final class Servers {
    /** Part of each name, so that a program can run again on the same servers. */
    static final String RUN = UUID.randomUUID().toString().substring(0, 8);
    static final long WAIT_MS = 30_000;

    private final List<URI> urls = new ArrayList<>();
    /** Null without TLS. */
    SSLContext tls;

    interface Situation {
        void run() throws Exception;
    }

    Servers(String[] arguments) throws Exception {
        for (String argument : arguments) {
            if (argument.contains("://")) {
                // The Java client reads the path "/" as a virtual host with an empty name.
                urls.add(new URI(argument.replaceFirst("/$", "")));
            } else {
                tls = trust(argument);
            }
        }
    }

    URI url(int node) {
        return urls.get(node % urls.size());
    }

    ConnectionFactory factory(int node) throws Exception {
        ConnectionFactory factory = new ConnectionFactory();
        // Without a context, `setUri` would choose TLS 1.2 and trust every certificate.
        if (tls != null) {
            factory.useSslProtocol(tls);
            factory.enableHostnameVerification();
        }
        factory.setUri(url(node));
        factory.setAutomaticRecoveryEnabled(false);
        factory.setChannelRpcTimeout((int) WAIT_MS);
        return factory;
    }

    /** Ends the program if the situation fails, because the threads of a client would not. */
    static void check(String name, Situation situation) {
        try {
            situation.run();
        } catch (Throwable error) {
            System.err.println("failed: " + name);
            error.printStackTrace();
            System.exit(1);
        }
        System.out.println("passed: " + name);
    }

    static void expect(String what, Object found, Object expected) {
        if (!Objects.equals(found, expected)) {
            throw new AssertionError(what + ": expected " + expected + ", but found " + found);
        }
    }

    private static SSLContext trust(String file) throws Exception {
        KeyStore store = KeyStore.getInstance(KeyStore.getDefaultType());
        store.load(null);
        try (InputStream input = new FileInputStream(file)) {
            CertificateFactory certificates = CertificateFactory.getInstance("X.509");
            store.setCertificateEntry("ca", certificates.generateCertificate(input));
        }
        TrustManagerFactory trust = TrustManagerFactory.getInstance("PKIX");
        trust.init(store);
        SSLContext context = SSLContext.getInstance("TLSv1.3");
        context.init(null, trust.getTrustManagers(), null);
        return context;
    }
}
