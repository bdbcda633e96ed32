// Package kafka connects to the Kafka brokers that a job names, if the worker allows them. It decides
// where a job or a stream continues in a partition, and which text a message has.
package kafka

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
)

// patience is how long brokers have to answer.
const patience = 10 * time.Second

// Dial opens a connection without TLS. Simulations replace it.
var Dial = (&net.Dialer{Timeout: patience}).DialContext

// Connect returns a client that has reached a broker. The rules apply to every connection,
// including those to brokers that the cluster advertises later.
func Connect(ctx context.Context, rules *network.Rules, to *pb.Kafka, more ...kgo.Opt) (*kgo.Client, error) {
	c := cluster{rules, to}
	options, err := c.options()
	if err != nil {
		return nil, err
	}
	if err := c.probe(ctx, options); err != nil {
		return nil, fmt.Errorf("connect to Kafka at %s: %w", strings.Join(to.GetBrokers(), ", "), err)
	}
	// The login works, so a broker that hangs up from now on is restarting.
	client, err := kgo.NewClient(append(append(options, kgo.AlwaysRetryEOF()), more...)...)
	if err != nil {
		return nil, processor.Fatal("kafka: %v", err)
	}
	return client, nil
}

// cluster dials a job's brokers and logs in to them.
type cluster struct {
	rules *network.Rules
	spec  *pb.Kafka
}

func (c cluster) options() ([]kgo.Opt, error) {
	options := []kgo.Opt{kgo.SeedBrokers(c.spec.GetBrokers()...), kgo.ClientID("millrace"), kgo.Dialer(c.dial)}
	if c.spec.GetUser() == "" {
		return options, nil
	}
	if c.mechanism("") == nil {
		return nil, processor.Fatal("kafka: the mechanism %q is none of PLAIN, SCRAM-SHA-256 and SCRAM-SHA-512", c.spec.GetMechanism())
	}
	return append(options, kgo.SASL(c)), nil
}

// probe reports the errors that a client would retry silently for ever: no broker answers,
// or an advertised broker is not allowed.
func (c cluster) probe(ctx context.Context, options []kgo.Opt) error {
	client, err := kgo.NewClient(options...)
	if err != nil {
		return processor.Fatal("kafka: %v", err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	if err := client.Ping(ctx); err != nil || c.rules == nil {
		return err
	}
	metadata, err := kadm.NewClient(client).BrokerMetadata(ctx)
	for _, broker := range metadata.Brokers {
		err = cmp.Or(err, c.check(net.JoinHostPort(broker.Host, strconv.Itoa(int(broker.Port)))))
	}
	return err
}

func (c cluster) check(address string) error {
	access, err := c.rules.Access(network.Kafka, address)
	if err == nil && c.spec.GetUser() != "" {
		_, err = access.Password(c.spec.GetTls())
	}
	return err
}

func (c cluster) dial(ctx context.Context, protocol, address string) (net.Conn, error) {
	if err := c.check(address); err != nil {
		return nil, err
	}
	if c.spec.GetTls() {
		return (&tls.Dialer{NetDialer: &net.Dialer{Timeout: patience}}).DialContext(ctx, protocol, address)
	}
	return Dial(ctx, protocol, address)
}

// Name returns the name of the SASL mechanism.
func (c cluster) Name() string { return cmp.Or(strings.ToUpper(c.spec.GetMechanism()), "PLAIN") }

// Authenticate logs in to one broker with that broker's password.
func (c cluster) Authenticate(ctx context.Context, address string) (sasl.Session, []byte, error) {
	access, err := c.rules.Access(network.Kafka, address)
	if err != nil {
		return nil, nil, err
	}
	password, err := access.Password(c.spec.GetTls())
	if err != nil {
		return nil, nil, err
	}
	return c.mechanism(password).Authenticate(ctx, address)
}

// mechanism returns nil if the job names an unknown mechanism.
func (c cluster) mechanism(password string) sasl.Mechanism {
	switch user := c.spec.GetUser(); c.Name() {
	case "PLAIN":
		return plain.Auth{User: user, Pass: password}.AsMechanism()
	case "SCRAM-SHA-256":
		return scram.Auth{User: user, Pass: password}.AsSha256Mechanism()
	case "SCRAM-SHA-512":
		return scram.Auth{User: user, Pass: password}.AsSha512Mechanism()
	}
	return nil
}
