package kafka

import (
	"errors"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kfake"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
)

func TestBrokersMustBeAllowed(t *testing.T) {
	const passwordVariable = "MILLRACE_KAFKA_PASSWORD"
	t.Setenv(passwordVariable, "secret")
	brokers, err := kfake.NewCluster(kfake.NumBrokers(2), kfake.EnableSASL(), kfake.Superuser("PLAIN", "me", "secret"))
	if err != nil {
		t.Fatal(err)
	}
	defer brokers.Close()
	seed, advertised, withPassword := brokers.ListenAddrs()[0], brokers.ListenAddrs()[1], "="+passwordVariable
	allow := func(entries ...string) *network.Rules {
		rules, err := network.Parse(entries)
		if err != nil {
			t.Fatal(err)
		}
		return rules
	}
	for name, c := range map[string]struct {
		rules         *network.Rules
		user, refused string
	}{
		"own process":       {nil, "me", ""},
		"nothing allowed":   {allow(), "", seed},
		"no password":       {allow("*"), "me", seed},
		"advertised broker": {allow("*", seed+withPassword), "me", advertised},
		"all allowed":       {allow(seed+withPassword, advertised+withPassword), "me", ""},
	} {
		client, err := Connect(t.Context(), c.rules, &pb.Kafka{Brokers: []string{seed}, User: c.user})
		if err == nil {
			client.Close()
		}
		failure, refused := errors.AsType[*processor.Failure](err)
		if c.refused == "" && err != nil || c.refused != "" && (!refused || !strings.Contains(failure.Error(), "--allow-connect "+c.refused)) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
