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

	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file logs in to brokers with SASL: brokerDialer implements sasl.Mechanism. It also diagnoses failed connections,
// because a broker that expects TLS or a login usually just hangs up, without saying why.

// Name returns the name of the SASL mechanism.
func (d brokerDialer) Name() string { return saslMechanismName(d.spec) }

// Authenticate logs in to one broker, with that broker's password or with an OAuth token. The client calls
// Authenticate again before a session expires.
func (d brokerDialer) Authenticate(ctx context.Context, address string) (sasl.Session, []byte, error) {
	access, err := d.credentialsForBroker(address)
	if err != nil {
		return nil, nil, err
	}
	mechanism, err := d.newSASLMechanism(ctx, access)
	if err != nil {
		return nil, nil, err
	}
	return mechanism.Authenticate(ctx, address)
}

func (d brokerDialer) newSASLMechanism(ctx context.Context, access netpolicy.AddressPolicy) (sasl.Mechanism, error) {
	if d.spec.GetTokenUrl() != "" {
		token, err := d.networkRules.OAuthToken(ctx, d.oauthGrant())
		extensions := map[string]string{}
		for _, extension := range d.spec.GetExtensions() {
			name, value, _ := strings.Cut(extension, "=")
			extensions[name] = value
		}
		return oauth.Auth{Token: token, Extensions: extensions}.AsMechanism(), err
	}

	password, err := access.Password(d.usesTLS(access))
	switch user := d.spec.GetUser(); d.Name() {
	case saslScram256:
		return scram.Auth{User: user, Pass: password}.AsSha256Mechanism(), err
	case saslScram512:
		return scram.Auth{User: user, Pass: password}.AsSha512Mechanism(), err
	default:
		return plain.Auth{User: user, Pass: password}.AsMechanism(), err
	}
}

func (d brokerDialer) oauthGrant() netpolicy.OAuthGrant {
	return netpolicy.OAuthGrant{TokenURL: d.spec.GetTokenUrl(), ClientID: d.spec.GetUser(), Scope: d.spec.GetScope()}
}

func isProcessorFailure(err error) bool {
	_, is := errors.AsType[*processor.Failure](err)
	return is
}

// diagnoseConnectError takes the error of the first request to a broker. If one of the job's settings caused the error,
// it returns a failure with advice. A broker that hangs up may just be restarting, so a setting is blamed only if a
// response from the broker proves the setting wrong. Other errors stay retryable.
func (d brokerDialer) diagnoseConnectError(ctx context.Context, access netpolicy.AddressPolicy, err error) error {
	address := access.Address()
	withTLS := d.usesTLS(access)
	switch err = access.AddTLSHint(err); {
	case isProcessorFailure(err), isDialError(err), ctx.Err() != nil:
		return err
	case errors.Is(err, kerr.SaslAuthenticationFailed) && d.spec.GetTokenUrl() != "":
		netpolicy.InvalidateTokens(d.oauthGrant())
		return processor.Ineligible("the broker %s refuses the token of %s (%.300v): check token_url, scope and extensions",
			address, d.spec.GetUser(), err)
	case errors.Is(err, kerr.SaslAuthenticationFailed):
		return processor.Ineligible("the broker %s refuses the user %s or the password, with %s: check both; %s",
			address, d.spec.GetUser(), d.Name(), access.PasswordSetupHint())
	}

	// Try a handshake without a secret. If it works, the transport is right, and the login settings may be wrong.
	offered, handshakeErr := d.fetchSASLMechanisms(ctx, access, withTLS)
	if handshakeErr == nil {
		return cmp.Or(d.checkSASLMechanismOffered(address, offered), err)
	}
	if isProcessorFailure(handshakeErr) || isDialError(handshakeErr) {
		return handshakeErr
	}

	// The handshake has failed too. If it works with the opposite TLS setting, that setting is the cause.
	switch _, otherErr := d.fetchSASLMechanisms(ctx, access, !withTLS); {
	case withTLS && otherErr == nil:
		return processor.Fatal("the broker %s has no TLS on this port: use a port with TLS, or add tls=false, which sends messages and logins unencrypted", address)
	case !withTLS && (otherErr == nil || isProcessorFailure(otherErr)):
		return processor.Fatal("the broker %s needs TLS: add tls=true", address)
	}
	return err
}

// checkSASLMechanismOffered checks the job's login settings against the SASL mechanisms that a broker offers.
func (d brokerDialer) checkSASLMechanismOffered(address string, offered []string) error {
	switch hasUser := d.spec.GetUser() != ""; {
	case hasUser && len(offered) == 0:
		return processor.Fatal("the broker %s takes no login on this port: leave out the user, or use another port", address)
	case !hasUser && len(offered) > 0:
		return processor.Fatal("the broker %s needs a login: give a user and one of the mechanisms %.200s, as in kafka://USER@%[1]s/TOPIC?mechanism=%.40[3]s",
			address, strings.Join(offered, ", "), offered[0])
	case hasUser && !slices.Contains(offered, d.Name()):
		return processor.Fatal("the broker %s doesn't offer %s: set mechanism to one of %.200s",
			address, d.Name(), strings.Join(offered, ", "))
	}
	return nil
}

func isDialError(err error) bool {
	opErr, is := errors.AsType[*net.OpError](err)
	return is && opErr.Op == "dial"
}

// fetchSASLMechanisms asks a broker for its SASL mechanisms, without sending a secret. The list is empty if the port
// requires no login.
func (d brokerDialer) fetchSASLMechanisms(ctx context.Context, access netpolicy.AddressPolicy, withTLS bool) ([]string, error) {
	client, err := kgo.NewClient(kgo.SeedBrokers(access.Address()), kgo.ClientID("millrace"),
		kgo.Dialer(func(ctx context.Context, _, _ string) (net.Conn, error) {
			return d.openConnection(ctx, access, withTLS)
		}))
	if err != nil {
		return nil, err
	}
	defer client.Close()
	response, err := (&kmsg.SASLHandshakeRequest{Mechanism: "NONE"}).RequestWith(ctx, client.SeedBrokers()[0])
	if err != nil {
		return nil, access.AddTLSHint(err)
	}
	slices.Sort(response.SupportedMechanisms)
	return response.SupportedMechanisms, nil
}

// ExplainAccessDenied turns a broker's authorization error into a failure that names the missing permission, such as
// "Read on the topic orders". It returns other errors unchanged.
func ExplainAccessDenied(err error, permission string) error {
	if errors.Is(err, kerr.TopicAuthorizationFailed) || errors.Is(err, kerr.TransactionalIDAuthorizationFailed) {
		return processor.Fatal("Kafka denies access: the user needs the right %s; ask its administrator", permission)
	}
	return err
}

// explainReadDenied is like ExplainAccessDenied, for the permission to read a topic.
func explainReadDenied(err error, topic string) error {
	return ExplainAccessDenied(err, "Read on the topic "+topic)
}
