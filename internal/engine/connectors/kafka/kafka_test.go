package kafka

import (
	"errors"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kfake"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/processor"
)

func TestConnect_RequiresAllBrokersToBeAllowed(t *testing.T) {
	const passwordVariable = "MILLRACE_KAFKA_PASSWORD"
	t.Setenv(passwordVariable, "secret")
	brokers, err := kfake.NewCluster(kfake.NumBrokers(2), kfake.EnableSASL(), kfake.Superuser("PLAIN", "me", "secret"))
	if err != nil {
		t.Fatal(err)
	}
	defer brokers.Close()
	seed, advertised, withPassword := brokers.ListenAddrs()[0], brokers.ListenAddrs()[1], "="+passwordVariable
	allow := func(entries ...string) *netpolicy.Rules {
		rules, err := netpolicy.ParseRules(entries)
		if err != nil {
			t.Fatal(err)
		}
		return rules
	}
	for name, c := range map[string]struct {
		rules         *netpolicy.Rules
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

// A hostile job combines brokers and token endpoints that are each allowed, but don't belong together. Every such
// combination must be refused.
func TestConnect_SendsSecretsOnlyToTheirAddresses(t *testing.T) {
	t.Setenv("SECRET", "hunter2")
	rules, err := netpolicy.ParseRules([]string{
		"*", "ours:1?token_url=https://login/ours", "login:443=SECRET", "theirs:1?token_url=https://other/token", "other:443=SECRET", "scram:1=SECRET",
		"plain:1?token_url=http://plain/token", "plain:80=SECRET",
	})
	if err != nil {
		t.Fatal(err)
	}
	const noTokens = "sends no tokens"
	for name, c := range map[string]struct {
		broker, tokenURL string
		tls              *bool
		want             string
	}{
		"another broker":           {"theirs:1", "https://login/ours", nil, noTokens},
		"any broker":               {"evil:1", "https://login/ours", nil, noTokens},
		"a broker with a password": {"scram:1", "https://login/ours", nil, noTokens},
		"another endpoint":         {"ours:1", "https://other/token", nil, noTokens},
		"another tenant":           {"ours:1", "https://login/evil", nil, noTokens},
		"the endpoint without TLS": {"ours:1", "http://login:443/ours", nil, noTokens},
		"a token without TLS":      {"ours:1", "https://login/ours", new(false), "only with TLS"},
		"a password without TLS":   {"scram:1", "", new(false), "only with TLS"},
		"the secret as a password": {"ours:1", "", nil, "no password"},
		"the endpoint as a broker": {"login:443", "", nil, "no password"},
	} {
		_, err := Connect(t.Context(), rules, &pb.Kafka{Brokers: []string{c.broker}, User: "me", TokenUrl: c.tokenURL, Tls: c.tls})
		if !isProcessorFailure(err) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got %v, want %q", name, err, c.want)
		}
	}
	if _, err := rules.OAuthToken(t.Context(), netpolicy.OAuthGrant{TokenURL: "http://plain/token"}); !isProcessorFailure(err) || !strings.Contains(err.Error(), "only with TLS") {
		t.Errorf("a secret without TLS: %v", err)
	}
	own := brokerDialer{spec: &pb.Kafka{User: "me"}}
	if access, _ := own.credentialsForBroker("kafka:9092"); !own.usesTLS(access) {
		t.Error("a login goes to another machine without TLS")
	}
}
