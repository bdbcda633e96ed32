package jobspec

import (
	"cmp"
	"net/url"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Kafka's SASL mechanisms.
const (
	Plain       = "PLAIN"
	Scram256    = "SCRAM-SHA-256"
	Scram512    = "SCRAM-SHA-512"
	OAuthBearer = "OAUTHBEARER"
)

var mechanisms = []string{Plain, Scram256, Scram512, OAuthBearer}

// MechanismOf returns the SASL mechanism of a login to Kafka.
func MechanismOf(k *pb.Kafka) string {
	if k.GetTokenUrl() != "" {
		return cmp.Or(strings.ToUpper(k.GetMechanism()), OAuthBearer)
	}
	return cmp.Or(strings.ToUpper(k.GetMechanism()), Plain)
}

// maxExtensions bounds the SASL extensions of a login.
const maxExtensions = 16

// saslExtension matches an extension of OAUTHBEARER, as RFC 7628 defines it.
const saslExtension = `^[A-Za-z]+=[ -~]*$`

// login checks the settings for logging in to Kafka. Its messages never quote token_url, which may hold a secret.
func (c *checker) login(at string, k *pb.Kafka) {
	mechanism := MechanismOf(k)
	hasOAuthSettings := k.GetTokenUrl() != "" || k.GetScope() != "" || len(k.GetExtensions()) > 0
	isBadExtension := func(text string) bool {
		return strings.HasPrefix(text, "auth=") || !regexp.MustCompile(saslExtension).MatchString(text)
	}
	switch {
	case !slices.Contains(mechanisms, mechanism):
		c.add(at+".mechanism", "is unknown", "use one of "+strings.Join(mechanisms, ", "))
	case mechanism == OAuthBearer && k.GetTokenUrl() == "":
		c.add(at+".token_url", "is missing", "name the endpoint that gives the tokens")
	case mechanism != OAuthBearer && hasOAuthSettings:
		c.add(at+".mechanism", "is "+mechanism, "token_url, scope and extensions belong to "+OAuthBearer)
	case mechanism == OAuthBearer && k.GetUser() == "":
		c.add(at+".user", "is missing", "give OAuth's client ID as the user")
	case k.GetMechanism() != "" && k.GetUser() == "":
		c.add(at+".mechanism", "can't be used without a user", "name the user, or leave it out")
	case slices.ContainsFunc(k.GetExtensions(), isBadExtension):
		c.add(at+".extensions", "are malformed", "write NAME=VALUE, with only letters in the name")
	case mechanism == OAuthBearer:
		c.tokenURL(at+".token_url", k.GetTokenUrl())
	}
}

func (c *checker) tokenURL(at, text string) {
	to, err := url.Parse(text)
	switch {
	case err != nil || to.Hostname() == "" || to.Scheme != "https" && to.Scheme != "http":
		c.add(at, "is malformed", "write https://host/path")
	case to.User != nil || strings.Contains(strings.ToLower(to.RawQuery), "secret"):
		c.add(at, "has a login, which would be stored with the job",
			"give the client ID as the user, and the secret in MILLRACE_OAUTH_PASSWORD; on a cluster, workers get it from --allow-connect HOST:PORT=VARIABLE")
	}
}
