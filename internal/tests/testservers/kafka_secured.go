package testservers

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/millrace/millrace/internal/tests/harness"
)

// Password is the password of each user of a SecuredBroker, and the secret of each OAuth client.
const Password = "hunter2+/="

// SecuredBroker is a Kafka broker with ACLs, together with an OAuth endpoint. Clients that connect to its Address need
// no login, and have all rights.
type SecuredBroker struct {
	*Server
	// Authority has signed the servers' certificates. The broker takes the name in a client's certificate as the
	// user name.
	*Authority
	// MutualTLSAddress is the address that needs TLS with a client certificate.
	MutualTLSAddress string
	// SASLAddress is the address that needs TLS with SCRAM or OAuth.
	SASLAddress string
	// TokenURL issues tokens for client credentials. The client ID is the user's name.
	TokenURL string
	// TokenLifetimeSeconds is how long new tokens last. The broker closes a connection whose token has expired.
	TokenLifetimeSeconds atomic.Int64
	// IssuedTokenCount counts the tokens that were issued.
	IssuedTokenCount atomic.Int64
	// Admin has all rights.
	Admin *kadm.Client

	oauthServer *httptest.Server
}

const securedBrokerProperties = `listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SSL:SSL,SASL_SSL:SASL_SSL
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:ANONYMOUS
auto.create.topics.enable=false
ssl.keystore.type=PEM
ssl.keystore.location=FOLDER/broker.pem
ssl.truststore.type=PEM
ssl.truststore.location=FOLDER/ca.pem
ssl.principal.mapping.rules=RULE:^CN=(.*)$/$1/
listener.name.ssl.ssl.client.auth=required
sasl.enabled.mechanisms=SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER
connections.max.reauth.ms=3600000
listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;
listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;
listener.name.sasl_ssl.oauthbearer.sasl.jaas.config=org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required unsecuredLoginStringClaim_sub="broker";
`

// StartSecuredKafka starts a broker without topics or users. It creates no topics by itself.
func StartSecuredKafka() (*SecuredBroker, error) {
	ports, err := harness.FreePorts(2)
	if err != nil {
		return nil, err
	}

	s := &SecuredBroker{MutualTLSAddress: "127.0.0.1:" + ports[0], SASLAddress: "127.0.0.1:" + ports[1]}
	s.Server, err = startKafkaWithSettings(func(folder string) (listeners, settings string, err error) {
		s.Authority, err = NewAuthority(folder)
		if err == nil {
			_, err = s.Issue("broker")
		}
		return ",SSL://" + s.MutualTLSAddress + ",SASL_SSL://" + s.SASLAddress, securedBrokerProperties, err
	})
	if err != nil {
		return nil, err
	}

	s.oauthServer = httptest.NewUnstartedServer(http.HandlerFunc(s.handleTokenRequest))
	s.oauthServer.TLS, err = s.ServerTLS()
	if err != nil {
		return nil, errors.Join(err, s.Server.Close())
	}

	s.oauthServer.StartTLS()
	s.TokenURL = s.oauthServer.URL + "/token"
	s.TokenLifetimeSeconds.Store(3600)
	s.Admin, err = kadm.NewOptClient(kgo.SeedBrokers(s.Address), kgo.AlwaysRetryEOF())
	return s, err
}

// Close stops the servers and removes their data.
func (s *SecuredBroker) Close() error {
	s.Admin.Close()
	s.oauthServer.Close()
	return s.Server.Close()
}

// handleTokenRequest responds to an OAuth request with an unsigned token. The broker checks the token's subject and
// expiry.
func (s *SecuredBroker) handleTokenRequest(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "application/json")
	if r.PostFormValue("client_secret") != Password || r.PostFormValue("grant_type") != "client_credentials" {
		w.WriteHeader(http.StatusUnauthorized)
		fmt.Fprint(w, `{"error":"invalid_client"}`)
		return
	}
	s.IssuedTokenCount.Add(1)
	encode := base64.RawURLEncoding.EncodeToString
	seconds := s.TokenLifetimeSeconds.Load()
	claims := fmt.Appendf(nil, `{"sub":%q,"exp":%.3f}`, r.PostFormValue("client_id"), float64(time.Now().UnixMilli())/1000+float64(seconds))
	fmt.Fprintf(w, `{"access_token":"%s.%s.","token_type":"Bearer","expires_in":%d}`, encode([]byte(`{"alg":"none"}`)), encode(claims), seconds)
}

// ACL is an access right: an operation, a type of resource and its name, as in "Read Topic orders". A name that ends
// with * is a prefix.
type ACL string

// ReadACLs returns the minimum rights for reading a topic.
func ReadACLs(topic string) []ACL { return []ACL{ACL("Read Topic " + topic)} }

// WriteACLs returns the minimum rights for writing to a topic, provided that the topic and millrace-progress exist.
func WriteACLs(topic string) []ACL {
	return []ACL{ACL("Write Topic " + topic), "Read Topic millrace-progress", "Write Topic millrace-progress", "Write TransactionalId millrace-*"}
}

// AddUser gives a user the Password and some rights, and returns a file with the user's key and certificate.
func (s *SecuredBroker) AddUser(ctx context.Context, user string, rights ...ACL) (certificate string, err error) {
	for _, mechanism := range []kadm.ScramMechanism{kadm.ScramSha256, kadm.ScramSha512} {
		altered, err := s.Admin.AlterUserSCRAMs(ctx, nil, []kadm.UpsertSCRAM{
			{User: user, Mechanism: mechanism, Iterations: 4096, Password: Password},
		})
		if err = cmp.Or(err, altered.Error()); err != nil {
			return "", err
		}
	}

	// Grant at least one right, because grantACL waits until the broker lists the ACL. The broker applies changes in
	// order, so by then it also has the user's passwords.
	for _, right := range append([]ACL{ACL("Describe Group " + user)}, rights...) {
		if err := s.grantACL(ctx, user, right); err != nil {
			return "", fmt.Errorf("grant %s: %w", right, err)
		}
	}
	return s.Issue(user)
}

// grantACL gives a user a right, and waits until the broker has applied it.
func (s *SecuredBroker) grantACL(ctx context.Context, user string, right ACL) error {
	words := strings.Fields(string(right))
	operation, err := kmsg.ParseACLOperation(words[0])
	if err != nil {
		return err
	}

	acl := kadm.NewACLs().Allow("User:" + user).AllowHosts("*").Operations(operation)
	pattern := kadm.ACLPatternLiteral
	name, isPrefix := strings.CutSuffix(words[2], "*")
	if isPrefix {
		pattern = kadm.ACLPatternPrefixed
	}

	resources := map[string]func(...string) *kadm.ACLBuilder{"Topic": acl.Topics, "Group": acl.Groups, "TransactionalId": acl.TransactionalIDs}
	created, err := s.Admin.CreateACLs(ctx, resources[words[1]](name).ResourcePatternType(pattern))
	if err != nil {
		return err
	}

	// Poll until the broker lists the ACL.
	for err = created[0].Err; err == nil; {
		var found kadm.DescribeACLsResults
		if found, err = s.Admin.DescribeACLs(ctx, acl); err == nil && len(found[0].Described) > 0 {
			break
		}
	}
	return err
}

// AddTopics creates topics with one partition each, and waits until they can be read.
func (s *SecuredBroker) AddTopics(ctx context.Context, topics ...string) error {
	return s.addTopics(ctx, nil, topics...)
}

// AddProgressTopic creates millrace-progress, as an administrator would.
func (s *SecuredBroker) AddProgressTopic(ctx context.Context) error {
	return s.addTopics(ctx, map[string]*string{"cleanup.policy": new("compact")}, "millrace-progress")
}

func (s *SecuredBroker) addTopics(ctx context.Context, config map[string]*string, topics ...string) error {
	created, err := s.Admin.CreateTopics(ctx, 1, 1, config, topics...)
	for err = cmp.Or(err, created.Error()); err == nil; err = ctx.Err() {
		if ends, err := s.Admin.ListEndOffsets(ctx, topics...); cmp.Or(err, ends.Error()) == nil {
			break
		}
	}
	return err
}
