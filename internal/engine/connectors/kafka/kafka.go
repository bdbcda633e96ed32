// Package kafka is the connector for Kafka topics: a source for jobs and for streams, and a sink. It connects to the
// brokers that a job names, if the worker allows them. It decides where a job or a stream continues in a partition, and
// how a message is converted to text, with or without a schema registry.
//
// The package is a driver, which programs link through worker/drivers/kafka.
package kafka

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/processor"
)

// requestTimeout is the timeout for a broker's response.
const requestTimeout = 10 * time.Second

// Dial opens every TCP connection to a broker. Simulations replace it.
var Dial = (&net.Dialer{Timeout: requestTimeout}).DialContext

// Connect returns a client that has reached a broker. The rules apply to every connection,
// including those to brokers that the cluster advertises later.
func Connect(ctx context.Context, rules *netpolicy.Rules, spec *pb.Kafka, extraOptions ...kgo.Opt) (*kgo.Client, error) {
	dialer := newBrokerDialer(rules, spec)
	if err := dialer.checkConnectivity(ctx); err != nil {
		return nil, fmt.Errorf("connect to Kafka at %s: %w", strings.Join(spec.GetBrokers(), ", "), err)
	}
	// The check has shown that the login works. So if a broker hangs up from now on, assume that it is restarting,
	// and retry.
	return dialer.newClient(append(extraOptions, kgo.AlwaysRetryEOF())...)
}

// missingTopicError returns the error for a job whose input topic doesn't exist.
func missingTopicError(spec *pb.Kafka) error {
	return processor.Fatal("the brokers have no topic %s: check its name", strings.Join(spec.GetTopics(), " or no topic "))
}

// brokerDialer dials a job's brokers and logs in to them.
type brokerDialer struct {
	networkRules *netpolicy.Rules
	spec         *pb.Kafka
	// dialTCP is a copy of Dial. A client may still dial after it was closed, when a simulation has restored Dial.
	dialTCP func(ctx context.Context, network, address string) (net.Conn, error)
}

func newBrokerDialer(rules *netpolicy.Rules, spec *pb.Kafka) brokerDialer {
	return brokerDialer{networkRules: rules, spec: spec, dialTCP: Dial}
}

func (d brokerDialer) newClient(extraOptions ...kgo.Opt) (*kgo.Client, error) {
	options := []kgo.Opt{kgo.SeedBrokers(d.spec.GetBrokers()...), kgo.ClientID("millrace"), kgo.Dialer(d.dial)}
	if d.spec.GetUser() != "" {
		options = append(options, kgo.SASL(d))
	}
	client, err := kgo.NewClient(append(options, extraOptions...)...)
	if err != nil {
		return nil, processor.Fatal("kafka: %v", err)
	}
	return client, nil
}

// checkConnectivity tests the connection, to detect errors that a client would silently retry forever: no broker
// answers, the login is wrong, or an advertised broker is not allowed.
func (d brokerDialer) checkConnectivity(ctx context.Context) error {
	client, err := d.newClient()
	if err != nil {
		return err
	}
	defer client.Close()

	// One working seed is enough. A *processor.Failure, such as a wrong login, would recur with the other seeds.
	for i, seed := range client.SeedBrokers() {
		if err = d.checkSeedBroker(ctx, seed, withDefaultPort(d.spec.GetBrokers()[i])); err == nil || isProcessorFailure(err) {
			break
		}
	}
	return err
}

// checkSeedBroker requests the cluster's metadata from one broker, and checks that all advertised brokers are allowed.
func (d brokerDialer) checkSeedBroker(ctx context.Context, seed *kgo.Broker, address string) error {
	access, err := d.credentialsForBroker(address)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	metadata, err := (&kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{}}).RequestWith(ctx, seed)
	if err != nil {
		return d.diagnoseConnectError(ctx, access, err)
	}
	for _, broker := range metadata.Brokers {
		if _, err := d.credentialsForBroker(net.JoinHostPort(broker.Host, strconv.Itoa(int(broker.Port)))); err != nil {
			return err
		}
	}
	return nil
}

// withDefaultPort adds Kafka's default port to a broker without one, as the client does.
func withDefaultPort(broker string) string {
	if _, _, err := net.SplitHostPort(broker); err != nil {
		return net.JoinHostPort(strings.Trim(broker, "[]"), "9092")
	}
	return broker
}

// credentialsForBroker returns a broker's credentials and TLS files. It fails unless the job may connect to the broker
// and log in.
func (d brokerDialer) credentialsForBroker(address string) (netpolicy.AddressPolicy, error) {
	access, err := d.networkRules.Authorize(netpolicy.Kafka, address)
	switch {
	case err != nil || d.spec.GetUser() == "":
	case d.spec.GetTokenUrl() != "":
		err = access.CheckTokenAllowed(d.spec.GetTokenUrl(), d.usesTLS(access))
	default:
		_, err = access.Password(d.usesTLS(access))
	}
	return access, err
}

// usesTLS reports whether to connect with TLS. The job's setting decides, if it has one. Otherwise TLS is used if
// the address has certificates, or if a login would leave this machine.
func (d brokerDialer) usesTLS(access netpolicy.AddressPolicy) bool {
	if d.spec.Tls != nil {
		return d.spec.GetTls()
	}
	return access.HasCertificates() || d.spec.GetUser() != "" && !access.IsLocal()
}

func (d brokerDialer) dial(ctx context.Context, _, address string) (net.Conn, error) {
	access, err := d.credentialsForBroker(address)
	if err != nil {
		return nil, err
	}
	return d.openConnection(ctx, access, d.usesTLS(access))
}

func (d brokerDialer) openConnection(ctx context.Context, access netpolicy.AddressPolicy, withTLS bool) (net.Conn, error) {
	if !withTLS {
		return d.dialTCP(ctx, "tcp", access.Address())
	}
	config, err := access.LoadTLSConfig()
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	conn, err := d.dialTCP(ctx, "tcp", access.Address())
	if err != nil {
		return nil, err
	}
	secure := tls.Client(conn, config)
	if err := secure.HandshakeContext(ctx); err != nil {
		conn.Close()
		return nil, err
	}
	return secure, nil
}
