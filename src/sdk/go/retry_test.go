package quipu

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "quipu/v1"
)

// connectToScript returns a client of a node that answers all calls with empty responses, unless
// refuse returns an error for the name of the call.
func connectToScript(t *testing.T, refuse func(call string) error, options ...Option) *Client {
	answer := func(_ any, stream grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(stream)
		if err := refuse(method[strings.LastIndex(method, "/")+1:]); err != nil {
			return err
		}
		return stream.SendMsg(&pb.ProduceResponse{})
	}
	return connectInMemory(t, grpc.NewServer(grpc.UnknownServiceHandler(answer)), options...)
}

func TestARefusedTokenIsRetriedForTheTimeoutIfItCanBeRenewed(t *testing.T) {
	operations := map[string]func(context.Context, *Client) error{
		"Produce": func(ctx context.Context, client *Client) error {
			_, err := client.Send(ctx, "orders", Record{})
			return err
		},
		"Receive": func(ctx context.Context, client *Client) error {
			return client.Work(ctx, WorkerConfig{}, func(context.Context, *Job) error { return nil })
		},
		"Consume": func(ctx context.Context, client *Client) error {
			return client.Follow(ctx, ReaderConfig{Topic: "orders"}).err
		},
	}
	renewable := WithTokenFunc(func(context.Context) (string, error) { return "token", nil })
	for name, operation := range operations {
		for _, row := range []struct {
			token               Option
			renewedAfter, takes time.Duration
			reason              string
		}{
			{renewable, 5 * time.Second, 5 * time.Second, "ACCEPTED"},
			{renewable, time.Hour, 30 * time.Second, "INVALID_TOKEN"},
			{WithToken("quipu_fixed"), 5 * time.Second, 0, "INVALID_TOKEN"},
		} {
			synctest.Test(t, func(t *testing.T) {
				began := time.Now()
				client := connectToScript(t, func(call string) error {
					if call != name {
						return nil
					}
					if time.Since(began) < row.renewedAfter {
						return errInvalidToken
					}
					return status.Error(codes.NotFound, "ACCEPTED: this ends the operation")
				}, row.token)
				err := operation(t.Context(), client)
				took := time.Since(began)
				if reasonOf(err) != row.reason || errors.Is(err, ErrUnavailable) ||
					took < row.takes || took > row.takes+2*time.Second {
					t.Errorf("%s: found %v after %v, expected %s after %v", name, err, took, row.reason, row.takes)
				}
			})
		}
	}
}

func TestEachConnectionPresentsTheCurrentClientCertificate(t *testing.T) {
	file := filepath.Join(t.TempDir(), "client.pem")
	t.Setenv("QUIPU_CA", "")
	t.Setenv("QUIPU_CLIENT_CERT", file)
	t.Setenv("QUIPU_CLIENT_KEY", file)
	issue := func() []byte {
		public, private, _ := ed25519.GenerateKey(nil)
		template := &x509.Certificate{}
		certificate, _ := x509.CreateCertificate(rand.Reader, template, template, public, private)
		key, _ := x509.MarshalPKCS8PrivateKey(private)
		content := append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}),
			pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...)
		if err := os.WriteFile(file, content, 0o600); err != nil {
			t.Fatal(err)
		}
		return certificate
	}
	issue()
	config, err := newConfig(nil)
	if err != nil {
		t.Fatal(err)
	}
	renewed := issue()
	presented, err := config.tls.GetClientCertificate(&tls.CertificateRequestInfo{
		Version: tls.VersionTLS13, SignatureSchemes: []tls.SignatureScheme{tls.Ed25519},
	})
	if err != nil || !bytes.Equal(presented.Certificate[0], renewed) {
		t.Errorf("the client does not present the renewed certificate: %v", err)
	}
}

// shippingHandler sends each message to a topic, and waits until it is stored.
type shippingHandler struct {
	slog.Handler
	client  *atomic.Pointer[Client]
	shipped *atomic.Int32
}

func (shippingHandler) Enabled(context.Context, slog.Level) bool { return true }

func (h shippingHandler) Handle(_ context.Context, record slog.Record) error {
	_, err := h.client.Load().Send(context.Background(), "logs", Record{Value: []byte(record.Message)})
	h.shipped.Add(1)
	return err
}

func TestALogHandlerCanSendToTheClientThatLogs(t *testing.T) {
	for _, code := range []codes.Code{codes.Unavailable, codes.PermissionDenied} {
		synctest.Test(t, func(t *testing.T) {
			handler := shippingHandler{slog.DiscardHandler, new(atomic.Pointer[Client]), new(atomic.Int32)}
			var attempts atomic.Int32
			client := connectToScript(t, func(call string) error {
				if call == "Produce" && (attempts.Add(1) == 1 || code == codes.PermissionDenied) {
					time.Sleep(100 * time.Millisecond)
					return status.Error(code, "REFUSED: by the script")
				}
				return nil
			}, WithLogger(slog.New(handler)))
			handler.client.Store(client)
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			defer cancel()
			if _, err := client.Send(ctx, "logs", Record{}); errors.Is(err, ErrOutcomeUnknown) {
				t.Fatalf("the producer waits for itself: %v", err)
			}
			// A message about a failed message must not cause further ones.
			if time.Sleep(time.Minute); handler.shipped.Load() != 1 {
				t.Errorf("the handler has shipped %d messages, expected 1", handler.shipped.Load())
			}
		})
	}
}
