package quipu

import (
	"context"
	"net"
	"testing"
)

func TestEachConnectionUsesTheNextAddressOfAName(t *testing.T) {
	ips := []string{"127.0.0.1", "127.0.0.2"}
	port := "0"
	for _, ip := range ips {
		frozen, err := net.Listen("tcp", ip+":"+port)
		if err != nil {
			t.Fatal(err)
		}
		defer frozen.Close()
		_, port, _ = net.SplitHostPort(frozen.Addr().String())
	}
	lookUp := func(context.Context, string) ([]string, error) { return ips, nil }
	n, used := &node{dialer: new(net.Dialer).DialContext}, map[string]bool{}
	for range ips {
		conn, err := n.dialNext(t.Context(), "localhost:"+port, lookUp)
		if err != nil {
			t.Fatal(err)
		}
		used[conn.RemoteAddr().String()] = true
		conn.Close()
	}
	if len(used) != len(ips) {
		t.Fatalf("the node has connected only to %v", used)
	}
}
