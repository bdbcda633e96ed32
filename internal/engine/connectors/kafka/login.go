package kafka

import (
	"cmp"
	"context"
	"errors"
	"net"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
)

// Name returns the name of the SASL mechanism.
func (c cluster) Name() string { return mechanismOf(c.spec) }

// Authenticate logs in to one broker, with that broker's password or with an OAuth token. The client calls
// Authenticate again before a session expires.
func (c cluster) Authenticate(ctx context.Context, address string) (sasl.Session, []byte, error) {
	access, err := c.access(address)
	if err != nil {
		return nil, nil, err
	}
	mechanism, err := c.mechanism(ctx, access)
	if err != nil {
		return nil, nil, err
	}
	return mechanism.Authenticate(ctx, address)
}

func (c cluster) mechanism(ctx context.Context, access network.Access) (sasl.Mechanism, error) {
	if c.spec.GetTokenUrl() != "" {
		token, err := c.rules.Token(ctx, c.grant())
		extensions := map[string]string{}
		for _, extension := range c.spec.GetExtensions() {
			name, value, _ := strings.Cut(extension, "=")
			extensions[name] = value
		}
		return oauth.Auth{Token: token, Extensions: extensions}.AsMechanism(), err
	}
	password, err := access.Password(c.usesTLS(access))
	switch user := c.spec.GetUser(); c.Name() {
	case saslScram256:
		return scram.Auth{User: user, Pass: password}.AsSha256Mechanism(), err
	case saslScram512:
		return scram.Auth{User: user, Pass: password}.AsSha512Mechanism(), err
	default:
		return plain.Auth{User: user, Pass: password}.AsMechanism(), err
	}
}

func (c cluster) grant() network.Grant {
	return network.Grant{URL: c.spec.GetTokenUrl(), ClientID: c.spec.GetUser(), Scope: c.spec.GetScope()}
}

func isFailure(err error) bool {
	_, is := errors.AsType[*processor.Failure](err)
	return is
}

// explainLogin takes the error of the first request to a broker. If one of the job's settings caused the error, it
// returns a failure with advice. A broker that hangs up may just be restarting, so a setting is blamed only if a
// response from the broker proves the setting wrong. Other errors stay retryable.
func (c cluster) explainLogin(ctx context.Context, access network.Access, err error) error {
	address := access.Address()
	withTLS := c.usesTLS(access)
	switch err = access.Explain(err); {
	case isFailure(err), isUnreachable(err), ctx.Err() != nil:
		return err
	case errors.Is(err, kerr.SaslAuthenticationFailed) && c.spec.GetTokenUrl() != "":
		network.ForgetTokens(c.grant())
		return processor.Ineligible("the broker %s refuses the token of %s (%.300v): check token_url, scope and extensions", address, c.spec.GetUser(), err)
	case errors.Is(err, kerr.SaslAuthenticationFailed):
		return processor.Ineligible("the broker %s refuses the user %s or the password, with %s: check both; %s", address, c.spec.GetUser(), c.Name(), access.PasswordRemedy())
	}
	offered, askErr := c.mechanismsOf(ctx, access, withTLS)
	if askErr == nil {
		return cmp.Or(c.checkOffered(address, offered), err)
	}
	if isFailure(askErr) || isUnreachable(askErr) {
		return askErr
	}
	switch _, otherErr := c.mechanismsOf(ctx, access, !withTLS); {
	case withTLS && otherErr == nil:
		return processor.Fatal("the broker %s has no TLS on this port: use a port with TLS, or add tls=false, which sends messages and logins unencrypted", address)
	case !withTLS && (otherErr == nil || isFailure(otherErr)):
		return processor.Fatal("the broker %s needs TLS: add tls=true", address)
	}
	return err
}

// checkOffered checks the job's login settings against the SASL mechanisms that a broker offers.
func (c cluster) checkOffered(address string, offered []string) error {
	switch hasUser := c.spec.GetUser() != ""; {
	case hasUser && len(offered) == 0:
		return processor.Fatal("the broker %s takes no login on this port: leave out the user, or use another port", address)
	case !hasUser && len(offered) > 0:
		return processor.Fatal("the broker %s needs a login: give a user and one of the mechanisms %.200s, as in kafka://USER@%[1]s/TOPIC?mechanism=%.40[3]s",
			address, strings.Join(offered, ", "), offered[0])
	case hasUser && !slices.Contains(offered, c.Name()):
		return processor.Fatal("the broker %s doesn't offer %s: set mechanism to one of %.200s", address, c.Name(), strings.Join(offered, ", "))
	}
	return nil
}

func isUnreachable(err error) bool {
	of, is := errors.AsType[*net.OpError](err)
	return is && of.Op == "dial"
}

// mechanismsOf asks a broker for its SASL mechanisms, without sending a secret. The list is empty if the port
// requires no login.
func (c cluster) mechanismsOf(ctx context.Context, access network.Access, withTLS bool) ([]string, error) {
	client, err := kgo.NewClient(kgo.SeedBrokers(access.Address()), kgo.ClientID("millrace"),
		kgo.Dialer(func(ctx context.Context, _, _ string) (net.Conn, error) { return c.open(ctx, access, withTLS) }))
	if err != nil {
		return nil, err
	}
	defer client.Close()
	answer, err := (&kmsg.SASLHandshakeRequest{Mechanism: "NONE"}).RequestWith(ctx, client.SeedBrokers()[0])
	if err != nil {
		return nil, access.Explain(err)
	}
	slices.Sort(answer.SupportedMechanisms)
	return answer.SupportedMechanisms, nil
}

// Denied turns a broker's authorization error into a failure that names the missing permission, such as "Read on
// the topic orders". It returns other errors unchanged.
func Denied(err error, right string) error {
	if errors.Is(err, kerr.TopicAuthorizationFailed) || errors.Is(err, kerr.TransactionalIDAuthorizationFailed) {
		return processor.Fatal("Kafka denies access: the user needs the right %s; ask its administrator", right)
	}
	return err
}

// deniedReading is like Denied, for the permission to read a topic.
func deniedReading(err error, topic string) error { return Denied(err, "Read on the topic "+topic) }
