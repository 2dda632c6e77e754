package quipu

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"net"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// Option changes a setting of [Connect].
type Option func(*config)

type config struct {
	ca, certFile string
	tls          *tls.Config
	token        func(context.Context) (string, error)
	// isTokenFixed is true if the token comes neither from a file nor from a function.
	isTokenFixed bool
	timeout      time.Duration
	logger       *slog.Logger
	dialer       dialer
}

// WithCA enables TLS and trusts the given CA file, the cluster's ca.crt. Pass "system" to trust the
// public CAs. The default is the QUIPU_CA environment variable.
func WithCA(file string) Option { return func(c *config) { c.ca = file } }

// WithTLS enables TLS with this configuration, for example to log in with a certificate. It
// overrides QUIPU_CA, QUIPU_CLIENT_CERT and QUIPU_CLIENT_KEY.
func WithTLS(configuration *tls.Config) Option { return func(c *config) { c.tls = configuration } }

// WithoutTLS connects without TLS and without logging in, whatever the environment variables say.
func WithoutTLS() Option {
	return func(c *config) { c.ca, c.tls, c.token, c.certFile = "", nil, nil, "" }
}

// WithToken logs in with a token, or with a file containing one. The file is read for each call, so
// that it can be rotated: when the old token expires, running loops continue with the new one. The
// default is the QUIPU_TOKEN environment variable. A token implies TLS.
func WithToken(tokenOrFile string) Option {
	return func(c *config) {
		c.token = func(context.Context) (string, error) { return readToken(tokenOrFile) }
		c.isTokenFixed = isToken(tokenOrFile)
	}
}

// WithTokenFunc logs in with the token that a function returns. The function is called for each
// call.
func WithTokenFunc(token func(context.Context) (string, error)) Option {
	return func(c *config) { c.token, c.isTokenFixed = token, false }
}

// WithTimeout sets how long a call is retried while the cluster is unavailable, unless its context
// ends earlier. The default is 30 seconds.
func WithTimeout(timeout time.Duration) Option { return func(c *config) { c.timeout = timeout } }

// WithLogger sets the logger for failures that the client handles itself. The default is
// [slog.Default]. The client logs from a goroutine of its own, so the logger may use the client.
func WithLogger(logger *slog.Logger) Option { return func(c *config) { c.logger = logger } }

func newConfig(options []Option) (*config, error) {
	c := &config{
		ca:       variable("QUIPU_CA"),
		certFile: variable("QUIPU_CLIENT_CERT"),
		timeout:  30 * time.Second,
		dialer:   new(net.Dialer).DialContext,
	}
	if token := variable("QUIPU_TOKEN"); token != "" {
		WithToken(token)(c)
	}
	for _, option := range options {
		option(c)
	}
	c.logger = cmp.Or(c.logger, slog.Default())
	if c.timeout <= 0 {
		return nil, newError(ErrInvalidArgument, "the timeout must be above 0, not %v", c.timeout)
	}
	if c.tls != nil {
		return c, nil
	}
	return c, c.loadTLS()
}

func (c *config) loadTLS() error {
	certFile, keyFile := c.certFile, variable("QUIPU_CLIENT_KEY")
	// A token is never sent without TLS.
	if c.ca == "" && c.token == nil && certFile == "" {
		return nil
	}
	c.tls = &tls.Config{}
	if c.ca != "" && !strings.EqualFold(c.ca, "system") {
		pem, err := readPEM(c.ca)
		if err != nil {
			return newError(ErrInvalidArgument, "cannot read the certificate authority: %v", err)
		}
		c.tls.RootCAs = x509.NewCertPool()
		if !c.tls.RootCAs.AppendCertsFromPEM(pem) {
			return newError(ErrInvalidArgument, "%s has no certificate: use the ca.crt of the cluster", c.ca)
		}
	}
	if certFile != "" {
		certificate, err := loadKeyPair(certFile, keyFile)
		if err != nil {
			return newError(ErrInvalidArgument, "cannot use QUIPU_CLIENT_CERT and QUIPU_CLIENT_KEY: %v", err)
		}
		c.tls.GetClientCertificate = func(asked *tls.CertificateRequestInfo) (*tls.Certificate, error) {
			current, err := loadKeyPair(certFile, keyFile)
			if err != nil {
				// The two files do not match while they are being renewed.
				current = certificate
			}
			if asked.SupportsCertificate(&current) != nil {
				// A token can still log in.
				return &tls.Certificate{}, nil
			}
			return &current, nil
		}
	}
	return nil
}

func (c *config) isLoginRenewable() bool {
	if c.token != nil {
		return !c.isTokenFixed
	}
	return c.tls != nil && c.tls.GetClientCertificate != nil
}

func isToken(tokenOrFile string) bool {
	token := bareToken(tokenOrFile)
	return (strings.HasPrefix(token, "quipu_") || strings.HasPrefix(token, "eyJ")) &&
		!strings.HasSuffix(token, ".token")
}

func readToken(tokenOrFile string) (string, error) {
	if isToken(tokenOrFile) {
		return tokenOrFile, nil
	}
	content, err := readText(tokenOrFile)
	if err != nil {
		return "", errors.New("it is neither a token nor a readable file: " + err.Error())
	}
	return content, nil
}

var (
	addressPattern = regexp.MustCompile(`^(?:([\w.-]+)|\[([\da-fA-F:.]+)\])(?::(\d{1,5}))?$`)
	secretPattern  = regexp.MustCompile(`@|quipu_\S+_[\da-f]{16}|eyJ|whsec_|PRIVATE KEY`)
	tokenPattern   = regexp.MustCompile(`^[!-~]+$`)
)

func parseServers(servers string) ([]string, error) {
	var addresses []string
	servers = cmp.Or(servers, variable("QUIPU_SERVER"), "127.0.0.1")
	if secretPattern.MatchString(servers) {
		return nil, newError(ErrInvalidArgument,
			"invalid server: use HOST:PORT, without a user or a secret")
	}
	for server := range strings.SplitSeq(strings.TrimRight(servers, ", "), ",") {
		invalid := newError(ErrInvalidArgument,
			`invalid server %q: use HOST:PORT, as "log-1:7401"`, server)
		match := addressPattern.FindStringSubmatch(strings.TrimSpace(server))
		if match == nil {
			return nil, invalid
		}
		port := cmp.Or(match[3], "7401")
		if number, err := strconv.ParseUint(port, 10, 16); err != nil || number == 0 {
			return nil, invalid
		}
		addresses = append(addresses, net.JoinHostPort(match[1]+match[2], port))
	}
	return addresses, nil
}
