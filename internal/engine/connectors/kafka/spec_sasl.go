package kafka

import (
	"cmp"
	"net/url"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
)

// Kafka's SASL mechanisms.
const (
	saslPlain       = "PLAIN"
	saslScram256    = "SCRAM-SHA-256"
	saslScram512    = "SCRAM-SHA-512"
	saslOAuthBearer = "OAUTHBEARER"
)

var saslMechanisms = []string{saslPlain, saslScram256, saslScram512, saslOAuthBearer}

// saslMechanismName returns the SASL mechanism that the job names. The default is OAUTHBEARER if the job has a token
// URL, and PLAIN otherwise.
func saslMechanismName(k *pb.Kafka) string {
	if k.GetTokenUrl() != "" {
		return cmp.Or(strings.ToUpper(k.GetMechanism()), saslOAuthBearer)
	}
	return cmp.Or(strings.ToUpper(k.GetMechanism()), saslPlain)
}

// saslExtensionPattern matches an extension of OAUTHBEARER, as RFC 7628 defines it.
const saslExtensionPattern = `^[A-Za-z]+=[ -~]*$`

// checkSASLSettings checks the settings for logging in to Kafka. Its messages never quote token_url, which may hold a
// secret.
func checkSASLSettings(c connectorspec.Checker, fieldPath string, k *pb.Kafka) {
	mechanism := saslMechanismName(k)
	hasOAuthSettings := k.GetTokenUrl() != "" || k.GetScope() != "" || len(k.GetExtensions()) > 0
	isBadExtension := func(text string) bool {
		return strings.HasPrefix(text, "auth=") || !regexp.MustCompile(saslExtensionPattern).MatchString(text)
	}

	switch {
	case !slices.Contains(saslMechanisms, mechanism):
		c.AddError(fieldPath+".mechanism", "is unknown", "use one of "+strings.Join(saslMechanisms, ", "))
	case mechanism == saslOAuthBearer && k.GetTokenUrl() == "":
		c.AddError(fieldPath+".token_url", "is missing", "name the endpoint that gives the tokens")
	case mechanism != saslOAuthBearer && hasOAuthSettings:
		c.AddError(fieldPath+".mechanism", "is "+mechanism, "token_url, scope and extensions belong to "+saslOAuthBearer)
	case mechanism == saslOAuthBearer && k.GetUser() == "":
		c.AddError(fieldPath+".user", "is missing", "give OAuth's client ID as the user")
	case k.GetMechanism() != "" && k.GetUser() == "":
		c.AddError(fieldPath+".mechanism", "can't be used without a user", "name the user, or leave it out")
	case slices.ContainsFunc(k.GetExtensions(), isBadExtension):
		c.AddError(fieldPath+".extensions", "are malformed", "write NAME=VALUE, with only letters in the name")
	case mechanism == saslOAuthBearer:
		checkTokenURL(c, fieldPath+".token_url", k.GetTokenUrl())
	}
}

// checkTokenURL checks the URL of the OAuth token endpoint, which must not contain credentials.
func checkTokenURL(c connectorspec.Checker, fieldPath, text string) {
	to, err := url.Parse(text)
	switch {
	case err != nil || to.Hostname() == "" || to.Scheme != "https" && to.Scheme != "http":
		c.AddError(fieldPath, "is malformed", "write https://host/path")
	case to.User != nil || strings.Contains(strings.ToLower(to.RawQuery), "secret"):
		c.AddError(fieldPath, "has a login, which would be stored with the job",
			"give the client ID as the user, and the secret in MILLRACE_OAUTH_PASSWORD; on a cluster, workers get it from --allow-connect HOST:PORT=VARIABLE")
	}
}
