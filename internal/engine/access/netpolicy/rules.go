// Package netpolicy decides which addresses a worker connects to for a job, and which password and
// certificate belong to each. It covers Kafka, PostgreSQL and HTTP servers. It doesn't restrict the
// connections that a job's own programs make.
package netpolicy

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/engine/processor"
)

// anyAddress allows every TCP address, but no Unix socket.
const anyAddress = "*"

// Rules are the addresses that the operator allows. A nil *Rules allows every address: it is
// for a process that runs its own user's job.
type Rules struct {
	policiesByAddress  map[string]AddressPolicy
	requiresReadAccess bool // see ForJobInput
}

// ForJobInput returns the rules that apply to a job's input. With these rules, Authorize also refuses an address that
// lacks read=true, unless the service is in readableByDefault, so that a connector cannot forget that check.
func (r *Rules) ForJobInput() *Rules {
	if r == nil {
		return nil
	}
	inputRules := *r
	inputRules.requiresReadAccess = true
	return &inputRules
}

// Service is a kind of server, such as Kafka. A process that runs its own user's job reads the service's
// credentials from the environment variables MILLRACE_<service>_PASSWORD, _CERT, _KEY and _CA.
type Service string

// The services.
const (
	Iceberg        Service = "ICEBERG"
	Kafka          Service = "KAFKA"
	OAuth          Service = "OAUTH"
	Postgres       Service = "POSTGRES"
	SchemaRegistry Service = "REGISTRY"
	Webhook        Service = "WEBHOOK"
)

// readableByDefault lists the services that a source may use without read=true. OAuth is among them because a token
// endpoint holds no data, and the address that receives the token is checked separately.
var readableByDefault = map[Service]bool{Iceberg: true, Kafka: true, OAuth: true, SchemaRegistry: true}

// ParseRules reads entries of the form ADDRESS[=VARIABLE][?PARAMETERS]. ADDRESS is HOST:PORT, the path of a Unix
// socket, or *. VARIABLE names the environment variable that holds the address's password. Several entries for the
// same address are merged.
func ParseRules(entries []string) (*Rules, error) {
	r := &Rules{policiesByAddress: map[string]AddressPolicy{}}
	for _, entry := range entries {
		rule, parameters, _ := strings.Cut(entry, "?")
		address, _, _ := strings.Cut(rule, "=")
		if err := r.addRule(address, rule, parameters); err != nil {
			// Quote only the address, because the rest may be a password.
			return nil, fmt.Errorf("--allow-connect %s: %w", address, err)
		}
	}

	// An entry may refer to a token endpoint that a later entry defines, so validate the policies in a second pass.
	for address, a := range r.policiesByAddress {
		if err := r.finalizePolicy(a); err != nil {
			return nil, fmt.Errorf("--allow-connect %s: %w", address, err)
		}
	}
	return r, nil
}

// addRule merges one entry into the address's policy. The rule is the entry's text before the "?", and the parameters
// are the text after it.
func (r *Rules) addRule(address, rule, parameters string) error {
	_, variable, hasPassword := strings.Cut(rule, "=")
	password := os.Getenv(variable)
	switch {
	case address != anyAddress && !isUnixSocket(address) && !isHostPort(address):
		return errors.New("write HOST:PORT, the path of a Unix socket, or *")
	case address == anyAddress && (hasPassword || parameters != ""):
		return errors.New("a password, a certificate or read=true can be set only for a specific address: write HOST:PORT in place of *")
	case hasPassword && password == "":
		return errors.New("the text after = must name an environment variable that holds the password")
	}

	a := r.policiesByAddress[address]
	a.address = address
	a.password = cmp.Or(a.password, password)

	fields := map[string]*string{"cert": &a.certFile, "key": &a.keyFile, "ca": &a.caFile, "token_url": &a.tokenURL}
	for parameter := range strings.SplitSeq(parameters, "&") {
		switch name, value, _ := strings.Cut(parameter, "="); {
		case parameter == "tls=false":
			a.allowsCleartext = true
		case parameter == "read=true":
			a.isReadable = true
		case fields[name] != nil && value != "":
			*fields[name] = value
		case parameter != "":
			return errors.New("after ?, write cert=FILE, key=FILE, ca=FILE, token_url=URL, read=true or tls=false, with & between them")
		}
	}

	r.policiesByAddress[address] = a
	return nil
}

// finalizePolicy checks an address's TLS files. If the address has an OAuth token endpoint, it also marks the
// endpoint, so that the endpoint's password is used only for token requests.
func (r *Rules) finalizePolicy(a AddressPolicy) error {
	if _, err := a.LoadTLSConfig(); err != nil || a.tokenURL == "" {
		return err
	}

	tokenURL, err := url.Parse(a.tokenURL)
	if err != nil || tokenURL.Hostname() == "" {
		return errors.New("write token_url=https://host/path")
	}
	endpoint := r.policiesByAddress[HostPort(tokenURL)]
	if endpoint.password == "" {
		return fmt.Errorf("its token_url needs the client's secret: add --allow-connect %s=VARIABLE", HostPort(tokenURL))
	}
	endpoint.isTokenEndpoint = true
	r.policiesByAddress[endpoint.address] = endpoint
	return nil
}

func isUnixSocket(address string) bool { return strings.HasPrefix(address, "/") }

func isHostPort(address string) bool {
	host, port, err := net.SplitHostPort(address)
	number, badPort := strconv.ParseUint(port, 10, 16)
	return err == nil && badPort == nil && number > 0 && host != "" && !strings.ContainsAny(host, "*/@")
}

// Authorize returns the credentials and permissions of an address, or an error if the address is not allowed.
// Addresses are compared byte by byte, before any name is resolved, because a client may control what its own
// names resolve to.
func (r *Rules) Authorize(service Service, address string) (AddressPolicy, error) {
	if r == nil {
		return policyFromEnv(service, address)
	}

	a, named := r.policiesByAddress[address]
	_, hasWildcard := r.policiesByAddress[anyAddress]
	matchesWildcard := hasWildcard && !isUnixSocket(address)
	if !named && !matchesWildcard {
		return AddressPolicy{}, processor.Ineligible("this worker may not connect to %s: its operator can allow that with --allow-connect %[1]s", address)
	}

	// Withhold a token endpoint's secret from other services, because a job could use one of them to request tokens for
	// itself. The exception is an Iceberg catalog that issues its own tokens: it needs the secret, and sends it only to
	// its token URL.
	isIssuer := service == Iceberg && a.tokenURL != "" && a.HasClientSecret()
	if a.isTokenEndpoint && service != OAuth && !isIssuer {
		a = AddressPolicy{caFile: a.caFile}
	}

	if r.requiresReadAccess && !a.isReadable && !readableByDefault[service] {
		return AddressPolicy{}, processor.Ineligible("this worker may only write to %s: its operator can allow reading with --allow-connect '%[1]s?read=true'", address)
	}
	a.address = address
	return a, nil
}

// policyFromEnv returns an address's credentials from the service's environment variables. If MILLRACE_ALLOW_CONNECT
// has a rule for the address, that rule takes precedence. This lets a job use different secrets for two servers of
// the same kind.
func policyFromEnv(service Service, address string) (AddressPolicy, error) {
	var entries []string
	if list := os.Getenv("MILLRACE_ALLOW_CONNECT"); strings.Contains(list, address) {
		entries = strings.Split(list, ",")
	}
	r, err := ParseRules(entries)
	if err != nil {
		return AddressPolicy{}, processor.Fatal("MILLRACE_ALLOW_CONNECT: %v", err)
	}
	if _, named := r.policiesByAddress[address]; named {
		return r.Authorize(service, address)
	}

	prefix := "MILLRACE_" + string(service) + "_"
	return AddressPolicy{
		address:         address,
		envVarPrefix:    prefix,
		allowsCleartext: true,
		password:        os.Getenv(prefix + "PASSWORD"),
		certFile:        os.Getenv(prefix + "CERT"),
		keyFile:         os.Getenv(prefix + "KEY"),
		caFile:          os.Getenv(prefix + "CA"),
	}, nil
}

// CredentialEnvVars returns the names of the services' environment variables, without the prefix MILLRACE_. PostgreSQL
// is not included, because it uses its own PG* variables.
func CredentialEnvVars() (names []string) {
	for _, service := range []Service{Iceberg, Kafka, OAuth, SchemaRegistry, Webhook} {
		for _, part := range []string{"PASSWORD", "CERT", "KEY", "CA"} {
			names = append(names, string(service)+"_"+part)
		}
	}
	return names
}
