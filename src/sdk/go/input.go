package quipu

// Files and variables as editors, shells and container runtimes deliver them. No error contains a
// path, because users give the secret in its place.

import (
	"bytes"
	"crypto/tls"
	"encoding/pem"
	"errors"
	"io/fs"
	"os"
	"strings"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

func variable(name string) string { return unquoted(os.Getenv(name)) }

// unquoted removes the space and the quotes around a value. `docker run --env-file` keeps both.
func unquoted(text string) string {
	text = strings.TrimSpace(text)
	if last := len(text) - 1; last > 0 && text[0] == text[last] && strings.Contains(`"'`, text[:1]) {
		return strings.TrimSpace(text[1:last])
	}
	return text
}

// bareToken removes what is often pasted with a token: space, quotes, and the word Bearer.
func bareToken(text string) string {
	text = unquoted(text)
	if scheme, token, ok := strings.Cut(text, " "); ok && strings.EqualFold(scheme, "Bearer") {
		return strings.TrimSpace(token)
	}
	return text
}

// readText reads UTF-8, or UTF-16 with a byte order mark.
func readText(file string) (string, error) {
	content, err := os.ReadFile(file)
	if failure, ok := errors.AsType[*fs.PathError](err); ok {
		return "", failure.Err
	} else if err != nil {
		return "", err
	}
	content, _, err = transform.Bytes(unicode.BOMOverride(unicode.UTF8.NewDecoder()), content)
	if err != nil || bytes.IndexByte(content, 0) >= 0 {
		return "", errors.New(
			"it is binary, like DER, or UTF-16 without a byte order mark; save it as UTF-8 text")
	}
	return string(content), nil
}

// readPEM reads a PEM file. Go's own parser silently skips a block that is indented or damaged.
func readPEM(file string) ([]byte, error) {
	text, err := readText(file)
	if err != nil {
		return nil, err
	}
	// `cat` keeps the byte order mark of each file, and adds no line break after a file.
	text = strings.NewReplacer("\ufeff", "", "\r", "\n", "----------BEGIN ", "-----\n-----BEGIN ").
		Replace(text)
	var content []byte
	unread := 0
	for line := range strings.Lines(text) {
		if line = strings.TrimSpace(line); line != "" {
			content = append(content, line+"\n"...)
		}
		if strings.HasPrefix(line, "-----BEGIN ") {
			unread++
		}
	}
	for block, rest := pem.Decode(content); block != nil; block, rest = pem.Decode(rest) {
		if strings.HasPrefix(block.Type, "ENCRYPTED") || block.Headers["DEK-Info"] != "" {
			return nil, errors.New("the key is encrypted; remove its passphrase with `openssl pkey`")
		}
		unread--
	}
	if unread > 0 {
		return nil, errors.New("a PEM block is damaged or incomplete, or has lost its line breaks")
	}
	return content, nil
}

func loadKeyPair(certFile, keyFile string) (tls.Certificate, error) {
	certificate, certErr := readPEM(certFile)
	key, keyErr := readPEM(keyFile)
	if err := errors.Join(certErr, keyErr); err != nil {
		return tls.Certificate{}, err
	}
	return tls.X509KeyPair(certificate, key)
}
