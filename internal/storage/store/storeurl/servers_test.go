package storeurl

import (
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/storetest"
)

// servers has one bucket emulator for each URL scheme. The emulators run until all tests have ended.
var servers = map[string]*storetest.Server{}

// bucketURL returns the URL of an emulator's bucket, and puts its credentials in the test's
// environment.
func bucketURL(t testing.TB, scheme string) string {
	t.Helper()
	if servers[scheme] == nil {
		servers[scheme] = storetest.NewServer(t, scheme)
	}
	for _, pair := range servers[scheme].Env() {
		name, value, _ := strings.Cut(pair, "=")
		t.Setenv(name, value)
	}
	return servers[scheme].URL()
}

func stopServers() {
	for _, s := range servers {
		s.Close() //nolint:errcheck // its data is temporary
	}
}
