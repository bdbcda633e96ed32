// Package network decides which addresses a worker connects to for a job, and which password and
// certificate belong to each. It covers Kafka, PostgreSQL and HTTP servers. It doesn't restrict the
// connections that a job's own programs make.
package network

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
	allowed   map[string]Access // by address
	forSource bool              // see ForSource
}

// ForSource returns the rules that apply to a job's input. Their Access also refuses an address that lacks read=true,
// unless the service is in readableByDefault, so that a connector cannot forget that check.
func (r *Rules) ForSource() *Rules {
	if r == nil {
		return nil
	}
	reading := *r
	reading.forSource = true
	return &reading
}

// Service is a kind of server, such as Kafka. A process that runs its own user's job reads the service's
// credentials from the environment variables MILLRACE_<service>_PASSWORD, _CERT, _KEY and _CA.
type Service string

// The services.
const (
	Iceberg  Service = "ICEBERG"
	Kafka    Service = "KAFKA"
	OAuth    Service = "OAUTH"
	Postgres Service = "POSTGRES"
	Registry Service = "REGISTRY"
	Webhook  Service = "WEBHOOK"
)

// readableByDefault lists the services that a source may use without read=true. OAuth is among them because a token
// endpoint holds no data, and the address that receives the token is checked separately.
var readableByDefault = map[Service]bool{Iceberg: true, Kafka: true, OAuth: true, Registry: true}

// Parse reads entries of the form ADDRESS[=VARIABLE][?PARAMETERS]. ADDRESS is HOST:PORT, the path of a Unix
// socket, or *. VARIABLE names the environment variable that holds the address's password. Several entries for the
// same address are merged.
func Parse(entries []string) (*Rules, error) {
	r := &Rules{allowed: map[string]Access{}}
	for _, entry := range entries {
		rule, parameters, _ := strings.Cut(entry, "?")
		address, _, _ := strings.Cut(rule, "=")
		if err := r.add(address, rule, parameters); err != nil {
			// Quote only the address, because the rest may be a password.
			return nil, fmt.Errorf("--allow-connect %s: %w", address, err)
		}
	}
	for address, a := range r.allowed {
		if err := r.complete(a); err != nil {
			return nil, fmt.Errorf("--allow-connect %s: %w", address, err)
		}
	}
	return r, nil
}

func (r *Rules) add(address, rule, parameters string) error {
	_, variable, hasPassword := strings.Cut(rule, "=")
	password := os.Getenv(variable)
	switch {
	case address != anyAddress && !isSocket(address) && !isHostPort(address):
		return errors.New("write HOST:PORT, the path of a Unix socket, or *")
	case address == anyAddress && (hasPassword || parameters != ""):
		return errors.New("a password, a certificate or read=true belongs to one address: write HOST:PORT in place of *")
	case hasPassword && password == "":
		return errors.New("the text after = must name an environment variable that holds the password")
	}
	a := r.allowed[address]
	a.address = address
	a.password = cmp.Or(a.password, password)
	fields := map[string]*string{"cert": &a.cert, "key": &a.key, "ca": &a.ca, "token_url": &a.tokenURL}
	for parameter := range strings.SplitSeq(parameters, "&") {
		switch name, value, _ := strings.Cut(parameter, "="); {
		case parameter == "tls=false":
			a.cleartext = true
		case parameter == "read=true":
			a.readable = true
		case fields[name] != nil && value != "":
			*fields[name] = value
		case parameter != "":
			return errors.New("after ?, write cert=FILE, key=FILE, ca=FILE, token_url=URL, read=true or tls=false, with & between them")
		}
	}
	r.allowed[address] = a
	return nil
}

// complete checks an address's TLS files. If the address has an OAuth token endpoint, complete also marks the
// endpoint, so that the endpoint's password is used only for token requests.
func (r *Rules) complete(a Access) error {
	if _, err := a.TLS(); err != nil || a.tokenURL == "" {
		return err
	}
	to, err := url.Parse(a.tokenURL)
	if err != nil || to.Hostname() == "" {
		return errors.New("write token_url=https://host/path")
	}
	endpoint := r.allowed[AddressOf(to)]
	if endpoint.password == "" {
		return fmt.Errorf("its token_url needs the client's secret: add --allow-connect %s=VARIABLE", AddressOf(to))
	}
	endpoint.givesTokens = true
	r.allowed[endpoint.address] = endpoint
	return nil
}

func isSocket(address string) bool { return strings.HasPrefix(address, "/") }

func isHostPort(address string) bool {
	host, port, err := net.SplitHostPort(address)
	number, badPort := strconv.ParseUint(port, 10, 16)
	return err == nil && badPort == nil && number > 0 && host != "" && !strings.ContainsAny(host, "*/@")
}

// Access returns the credentials and permissions of an address, or an error if the address is not allowed.
// Addresses are compared byte by byte, before any name is resolved, because a client may control what its own
// names resolve to.
func (r *Rules) Access(service Service, address string) (Access, error) {
	if r == nil {
		return ownAccess(service, address)
	}
	a, named := r.allowed[address]
	if _, all := r.allowed[anyAddress]; !named && (!all || isSocket(address)) {
		return Access{}, processor.Ineligible("this worker may not connect to %s: its operator can allow that with --allow-connect %[1]s", address)
	}
	// Withhold a token endpoint's secret from other services. Otherwise a job could use one of them to request
	// tokens for itself.
	// A catalog that is its own token endpoint needs the secret too, and sends it only to that URL.
	isIssuer := service == Iceberg && a.tokenURL != "" && a.HasClientSecret()
	if a.givesTokens && service != OAuth && !isIssuer {
		a = Access{ca: a.ca}
	}
	if r.forSource && !a.readable && !readableByDefault[service] {
		return Access{}, processor.Ineligible("this worker may only write to %s: its operator can allow reading with --allow-connect '%[1]s?read=true'", address)
	}
	a.address = address
	return a, nil
}

// ownAccess returns an address's credentials from the service's environment variables. If MILLRACE_ALLOW_CONNECT
// has a rule for the address, that rule takes precedence. This lets a job use different secrets for two servers of
// the same kind.
func ownAccess(service Service, address string) (Access, error) {
	var entries []string
	if list := os.Getenv("MILLRACE_ALLOW_CONNECT"); strings.Contains(list, address) {
		entries = strings.Split(list, ",")
	}
	r, err := Parse(entries)
	if err != nil {
		return Access{}, processor.Fatal("MILLRACE_ALLOW_CONNECT: %v", err)
	}
	if _, named := r.allowed[address]; named {
		return r.Access(service, address)
	}
	prefix := "MILLRACE_" + string(service) + "_"
	return Access{
		address: address, variables: prefix, cleartext: true,
		password: os.Getenv(prefix + "PASSWORD"), cert: os.Getenv(prefix + "CERT"), key: os.Getenv(prefix + "KEY"), ca: os.Getenv(prefix + "CA"),
	}, nil
}

// Variables returns the names of the services' environment variables, without the prefix MILLRACE_. PostgreSQL is
// not included, because it uses its own PG* variables.
func Variables() (names []string) {
	for _, service := range []Service{Iceberg, Kafka, OAuth, Registry, Webhook} {
		for _, part := range []string{"PASSWORD", "CERT", "KEY", "CA"} {
			names = append(names, string(service)+"_"+part)
		}
	}
	return names
}
