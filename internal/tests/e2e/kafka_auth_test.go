//go:build unix

package e2e

import (
	"context"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// kafkaUserEnv is one test's setup on a Kafka broker with ACLs. The test's user has only the rights needed to copy the
// topic USER-in to USER-out.
type kafkaUserEnv struct {
	*testEnv
	*testservers.SecuredBroker
	user, certificate string
	client            *kgo.Client // has all rights, and reads USER-out
}

// startSecuredKafka starts a broker with ACLs, or skips the test if the broker is not installed.
func startSecuredKafka(t *testing.T) (broker *testservers.SecuredBroker) {
	startServerForTest(t, func() (_ *testservers.Server, err error) {
		if broker, err = testservers.StartSecuredKafka(); err != nil {
			return nil, err
		}
		return broker.Server, nil
	})
	t.Cleanup(func() { broker.Close() })
	return broker
}

func TestKafka_AuthenticatesAndReportsMissingACLs(t *testing.T) {
	needSQL(t)
	t.Parallel()
	broker := startSecuredKafka(t)
	broker.TokenLifetimeSeconds.Store(4)
	newCompany := func(t *testing.T, user string) *kafkaUserEnv {
		c := &kafkaUserEnv{testEnv: newLongEnv(t, map[string]string{"a.json": `{"n":1}` + "\n"}), SecuredBroker: broker, user: user}
		must.OK(c, broker.AddTopics(t.Context(), c.user+"-in", c.user+"-out"))
		c.certificate = c.addUser(c.user, c.minimalRights()...)
		var err error
		c.client, err = kgo.NewClient(kgo.SeedBrokers(broker.Address), kgo.ConsumeTopics(c.user+"-out"), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
		must.OK(c, err)
		t.Cleanup(c.client.Close)
		c.send(1)
		return c
	}
	testMissingProgressTopic(newCompany(t, "first"))
	for name, test := range map[string]func(*kafkaUserEnv){"wrong": testWrongLogins, "rights": testMissingRights, "alone": testLoginsLocally, "workers": testLoginsOnWorkers} {
		t.Run(name, func(t *testing.T) { test(newCompany(t, name)) })
	}
}

func (c *kafkaUserEnv) minimalRights() []testservers.ACL {
	return append(testservers.ReadACLs(c.user+"-in"), testservers.WriteACLs(c.user+"-out")...)
}

func (c *kafkaUserEnv) addUser(name string, rights ...testservers.ACL) (certificate string) {
	certificate, err := c.AddUser(c.Context(), name, rights...)
	must.OK(c, err)
	return certificate
}

func (c *kafkaUserEnv) send(n int) {
	must.OK(c, c.client.ProduceSync(c.Context(), &kgo.Record{Topic: c.user + "-in", Value: fmt.Appendf(nil, `{"n":%d}`, n)}).FirstErr())
}

// wantMessage checks the next message of the output.
func (c *kafkaUserEnv) wantMessage(n int) {
	c.Helper()
	ctx, cancel := context.WithTimeout(c.Context(), defaultWaitTimeout)
	defer cancel()
	fetches := c.client.PollRecords(ctx, 1)
	must.OK(c, fetches.Err0())
	if got, want := string(fetches.Records()[0].Value), fmt.Sprintf(`{"n":%d}`, n); got != want {
		c.Fatalf("got %s, want %s", got, want)
	}
}

// expandPlaceholders expands the placeholders in a URL, a rule or a variable. The placeholders are USER and the names
// in angle brackets.
func (c *kafkaUserEnv) expandPlaceholders(text string) string {
	endpoint, _ := url.Parse(c.TokenURL)
	return strings.NewReplacer("USER", c.user, "<open>", c.Address, "<certificates>", c.MutualTLSAddress, "<logins>", c.SASLAddress, "<token>", c.TokenURL,
		"<endpoint>", endpoint.Host, "<ca>", c.CAFile, "<cert>", c.certificate, "<password>", testservers.Password).Replace(text)
}

// runWithEnv runs Millrace with the given MILLRACE_ environment variables.
func (c *kafkaUserEnv) runWithEnv(variables string, args ...string) runResult {
	c.Helper()
	for i := range args {
		args[i] = c.expandPlaceholders(args[i])
	}
	cmd := c.command(args...)
	for _, variable := range strings.Fields(c.expandPlaceholders(variables)) {
		cmd.Env = append(cmd.Env, "MILLRACE_"+variable)
	}
	got := c.runCommand(cmd)
	if strings.Contains(got.stderr, testservers.Password) || strings.Contains(got.stderr, "is not a setting") {
		c.Errorf("%q said: %s", args, got.stderr)
	}
	return got
}

// kafkaLogins lists the ways to log in. Each entry has the environment variables, the topic's URL and the rules that a
// worker needs. The URL has a placeholder for the topic's suffix.
var kafkaLogins = []struct{ variables, url, rules string }{
	{"KAFKA_CA=<ca> KAFKA_CERT=<cert>", "kafka://<certificates>/USER-%s", "<certificates>?ca=<ca>&cert=<cert>"},
	{"KAFKA_CA=<ca> KAFKA_PASSWORD=<password>", "kafka://USER@<logins>/USER-%s?security.protocol=SASL_SSL&sasl.mechanism=SCRAM-SHA-512", "<logins>=SECRET?ca=<ca>"},
	{"KAFKA_CA=<ca> OAUTH_CA=<ca> OAUTH_PASSWORD=<password>", "kafka://USER@<logins>/USER-%s?token_url=<token>&scope=kafka&extensions=pool=a", "<logins>?token_url=<token>,<endpoint>=SECRET?ca=<ca>"},
}

func testMissingProgressTopic(c *kafkaUserEnv) {
	login := kafkaLogins[0]
	c.wantFailure(c.runWithEnv(login.variables, "run", "--follow", "FROM input", "a.json", "-o", fmt.Sprintf(login.url, "out")), "millrace-progress is missing", "cleanup.policy=compact")
	must.OK(c, c.AddProgressTopic(c.Context()))
}

// With a wrong login, each stream fails without being stopped, and its error says how to log in.
func testWrongLogins(c *kafkaUserEnv) {
	const scram, oauth = "USER@<logins>/t?mechanism=SCRAM-SHA-256", "USER@<logins>/t?token_url=<token>"
	for _, wrong := range []struct{ variables, url, want string }{
		{"", "<certificates>/t", "add tls=true"},
		{"", "<open>/t?tls=true", "add tls=false"},
		{"", "<certificates>/t?tls=true", "MILLRACE_KAFKA_CA"},
		{"KAFKA_CA=<ca>", "<certificates>/t", "MILLRACE_KAFKA_CERT"},
		{"KAFKA_CA=<ca>", "<logins>/t", "needs a login"},
		{"KAFKA_PASSWORD=x", "USER@<open>/t", "takes no login"},
		{"KAFKA_CA=<ca> KAFKA_PASSWORD=x", "USER@<logins>/t", "OAUTHBEARER, SCRAM-SHA-256, SCRAM-SHA-512"},
		{"KAFKA_CA=<ca>", scram, "MILLRACE_KAFKA_PASSWORD"},
		{"KAFKA_CA=<ca> KAFKA_PASSWORD=x", scram, "refuses the user"},
		{"KAFKA_CA=<ca> OAUTH_PASSWORD=<password>", oauth, "MILLRACE_OAUTH_CA"},
		{"KAFKA_CA=<ca> OAUTH_CA=<ca> OAUTH_PASSWORD=x", oauth, "invalid_client"},
		{"KAFKA_CA=<ca> OAUTH_CA=<ca> OAUTH_PASSWORD=<password>", "%20@<logins>/t?token_url=<token>", "refuses the token"},
	} {
		c.wantFailure(c.runWithEnv(wrong.variables, "run", "FROM input", "kafka://"+wrong.url), wrong.want)
	}
	c.wantFailure(c.runWithEnv("KAFKA_CA=<ca> KAFKA_PASSWORD=x", "run", "--follow", "FROM input", "a.json", "-o", "kafka://"+scram), "refuses the user")
}

// Each documented right is needed, and the error names the right that is missing. In place of that right, the user
// gets the right Describe. It makes the topic visible, so that the job gets far enough to need the missing right.
func testMissingRights(c *kafkaUserEnv) {
	in, out, rights := fmt.Sprintf(kafkaLogins[0].url, "in"), fmt.Sprintf(kafkaLogins[0].url, "out"), c.minimalRights()
	for i, right := range rights {
		words := strings.Fields(string(right))
		others := append(slices.Delete(slices.Clone(rights), i, i+1), testservers.ACL("Describe "+words[1]+" "+words[2]))
		c.certificate = c.addUser(fmt.Sprint("lacks", i), others...)
		for _, kind := range []string{"--follow", "--incremental"} {
			c.wantFailure(c.runWithEnv(kafkaLogins[0].variables, "run", kind, "--key", fmt.Sprint("key", i, kind), "FROM input", in, "-o", out), "needs the right", words[0], strings.TrimSuffix(words[2], "*"))
		}
	}
	c.wantFailure(c.runWithEnv(kafkaLogins[0].variables, "run", "FROM input", "kafka://<certificates>/other"), "Read on the topic other")
	c.wantFailure(c.runWithEnv(kafkaLogins[0].variables, "run", "FROM input", in, "-o", "kafka://<certificates>/other"), "Write on the topic other")
}

func testLoginsLocally(c *kafkaUserEnv) {
	for _, login := range kafkaLogins {
		c.wantSuccess(c.runWithEnv(login.variables, "run", "--until", "now", "FROM input", fmt.Sprintf(login.url, "in"), "-o", fmt.Sprintf(login.url, "out")), "")
		c.wantMessage(1)
	}
}

// Streams copy a topic with each kind of login, and report their progress to a consumer group. The last stream
// keeps running after its login tokens expire.
func testLoginsOnWorkers(c *kafkaUserEnv) {
	c.addUser(c.user, "Read Group lag")
	c.extraEnv = append(c.extraEnv, "SECRET="+testservers.Password)
	fleet := c.newCluster(0)
	fleet.startWorker("w1", "--allow-connect", c.expandPlaceholders(kafkaLogins[0].rules+","+kafkaLogins[1].rules+","+kafkaLogins[2].rules))
	var job string
	for i, login := range kafkaLogins {
		if job != "" {
			fleet.run("cancel", job)
		}
		in, out := c.expandPlaceholders(fmt.Sprintf(login.url, "in")), c.expandPlaceholders(fmt.Sprintf(login.url, "out"))
		if i == 0 {
			in += "?group=lag"
		}
		job = fleet.submitAsync("--key", fmt.Sprint("key", i), "FROM input", in, "-o", out)
		c.wantMessage(1)
		fleet.eventually("the group has the offset", func() bool {
			offsets, _ := c.Admin.FetchOffsets(c.Context(), "lag")
			got, _ := offsets.Lookup(c.user+"-in", 0)
			return got.At == 1
		})
	}
	first := c.IssuedTokenCount.Load()
	fleet.eventually("the first token has expired", func() bool { return c.IssuedTokenCount.Load() >= first+2 })
	c.send(2)
	c.wantMessage(2)
	if retried := fleet.job(job).GetStats().GetRetries(); retried > 0 || strings.Contains(fleet.logs(), testservers.Password) {
		c.Errorf("%d retries:\n%s", retried, fleet.logs())
	}
	fleet.run("cancel", job)
	c.wantFailure(fleet.submitAndWait("FROM input", c.expandPlaceholders("kafka://USER@<open>/t?token_url=<token>"), "-o", "out"), "sends no tokens")
}
