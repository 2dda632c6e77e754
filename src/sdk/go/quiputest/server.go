// Package quiputest starts a Quipu server for the tests of an application.
package quiputest

import (
	"cmp"
	"context"
	"encoding/json"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"quipu"
)

// Start starts an empty server on free ports, and returns its address. The end of the test stops
// the server and deletes its data. Parallel tests can each start their own.
//
// The server is `quipu dev`, from the PATH or from the path in QUIPU_PROGRAM. If QUIPU_TEST_SERVER
// is set, Start returns that address instead, and all tests share the server there.
func Start(t testing.TB) string {
	t.Helper()
	if shared := os.Getenv("QUIPU_TEST_SERVER"); shared != "" {
		return shared
	}
	program := cmp.Or(os.Getenv("QUIPU_PROGRAM"), "quipu")
	// The server stops at the end of its input, that is, even if this process is killed.
	server := exec.Command(program, "dev", "--port=0", "--output=json", "--stop-with-input")
	server.Stderr = t.Output()
	input, err := server.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	output, err := server.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := server.Start(); err != nil {
		t.Fatalf("cannot start the server: %v: install quipu, or set QUIPU_PROGRAM to its path", err)
	}
	t.Cleanup(func() {
		input.Close()
		if err := server.Wait(); err != nil {
			t.Errorf("the server has failed: %v", err)
		}
	})
	var ready struct{ Servers []string }
	if err := json.NewDecoder(output).Decode(&ready); err != nil {
		t.Fatalf("the server has not started: %v", err)
	}
	return strings.Join(ready.Servers, ",")
}

// Connect starts a server like [Start], and returns a client that the end of the test closes.
func Connect(t testing.TB) *quipu.Client {
	t.Helper()
	client, err := quipu.Connect(t.Context(), Start(t), quipu.WithoutTLS())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		if err := client.Close(ctx); err != nil {
			t.Error(err)
		}
	})
	return client
}
