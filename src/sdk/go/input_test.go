package quipu_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/text/encoding/unicode"

	"quipu"
)

// connectWith connects to the cluster in QUIPU_SERVER with one variable replaced.
func connectWith(t *testing.T, name, value string) error {
	t.Helper()
	defer t.Setenv(name, os.Getenv(name))
	t.Setenv(name, value)
	client, err := quipu.Connect(t.Context(), "", quipu.WithTimeout(5*time.Second))
	if err != nil {
		return err
	}
	return client.Close(t.Context())
}

func contentOf(t *testing.T, variable string) string {
	t.Helper()
	content, err := os.ReadFile(os.Getenv(variable))
	if err != nil {
		t.Fatal(err)
	}
	return strings.TrimSpace(string(content))
}

func TestSettingsAreReadAsPeopleWriteThem(t *testing.T) {
	token := contentOf(t, "QUIPU_TOKEN")
	values := [][2]string{
		{"QUIPU_TOKEN", `"` + token + `"`},
		{"QUIPU_TOKEN", " Bearer " + token + "\r"},
		{"QUIPU_SERVER", `"` + os.Getenv("QUIPU_SERVER") + `, "`},
	}
	for _, name := range []string{"QUIPU_CA", "QUIPU_TOKEN"} {
		text := "\ufeff" + strings.ReplaceAll(contentOf(t, name), "\n", "\r\n")
		wide, err := unicode.UTF16(unicode.LittleEndian, unicode.IgnoreBOM).NewEncoder().String(text)
		for _, content := range []string{text, wide} {
			file := filepath.Join(t.TempDir(), "file")
			if err := errors.Join(err, os.WriteFile(file, []byte(content), 0o600)); err != nil {
				t.Fatal(err)
			}
			values = append(values, [2]string{name, file})
		}
	}
	for _, value := range values {
		if err := connectWith(t, value[0], value[1]); err != nil {
			t.Errorf("%q: %v", value, err)
		}
	}
}

func TestNoErrorContainsAMisplacedSecret(t *testing.T) {
	token := contentOf(t, "QUIPU_TOKEN")
	secret := token[strings.LastIndex(token, "_")+1:]
	for _, value := range [][2]string{
		{"QUIPU_SERVER", "amqp://ann:" + secret + "@127.0.0.1:1"},
		{"QUIPU_CA", token},
		{"QUIPU_CLIENT_CERT", token},
		{"QUIPU_TOKEN", secret},
	} {
		if err := connectWith(t, value[0], value[1]); err == nil || strings.Contains(err.Error(), secret) {
			t.Errorf("%s: %v", value[0], err)
		}
	}
}
