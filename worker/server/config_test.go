package server

import (
	"testing"

	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
)

func TestSandbox_DefaultsToOnWithTLS(t *testing.T) {
	tls := identity.Files{Key: "worker.key"}
	for want, c := range map[string]Config{"": {}, sandbox.ModeOn: {TLS: tls}, sandbox.ModeOff: {TLS: tls, Programs: sandbox.Config{Sandbox: sandbox.ModeOff}}} {
		if got := c.withDefaults().Programs.Sandbox; got != want {
			t.Errorf("the sandbox is %q, want %q", got, want)
		}
	}
}
