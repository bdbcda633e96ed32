package pg

import (
	"cmp"
	"maps"
	"net/url"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/processor"
)

// allowedURLParameters are the settings that a client's URL may have. None of these settings makes the driver read a
// file.
var allowedURLParameters = []string{
	"host", "port", "user", "dbname", "sslmode", "channel_binding",
	"connect_timeout", "target_session_attrs", "application_name", "search_path",
}

const malformedURLMessage = "the URL of PostgreSQL can't be read: write postgres://user@host:port/database?table=name"

// CheckURL returns an error unless a worker may write to a database. It doesn't connect.
func CheckURL(rules *netpolicy.Rules, url string) error {
	_, err := parseConnConfig(rules, url)
	return err
}

// parseConnConfig parses a job's database URL. If rules is nil, the PG* variables and ~/.pgpass apply as in psql.
// Otherwise the password comes only from the rule for the database's address.
func parseConnConfig(rules *netpolicy.Rules, text string) (*pgx.ConnConfig, error) {
	if rules == nil {
		config, err := pgx.ParseConfig(text)
		if err != nil {
			return nil, processor.Fatal(malformedURLMessage)
		}
		return config, nil
	}

	// Split the URL by hand, because package url refuses URLs with several hosts.
	_, parameters, _ := strings.Cut(text, "?")
	// Escape each +, because PostgreSQL doesn't read it as a space.
	query, badQuery := url.ParseQuery(strings.ReplaceAll(parameters, "+", "%2B"))
	config, err := pgx.ParseConfigWithOptions(text, pgx.ParseConfigOptions{
		ParseConfigOptions: pgconn.ParseConfigOptions{ConnStringAllowedKeys: allowedURLParameters},
	})
	if cmp.Or(badQuery, err) != nil {
		return nil, processor.Fatal("%s; a worker accepts only the parameters %s",
			malformedURLMessage, strings.Join(allowedURLParameters, ", "))
	}

	// Drop the settings that the driver took from the worker's environment rather than from the URL.
	maps.DeleteFunc(config.RuntimeParams, func(name, _ string) bool { return !query.Has(name) })
	return config, applyNetworkRules(rules, config)
}

// applyNetworkRules checks that the rules allow every host that the driver may try. It sets each host's certificates,
// and the password, which must be the same for all hosts. It drops the connection attempts that would send the password
// without TLS, unless the operator allows them. If any host may only be written, it hides the details of the server's
// errors.
func applyNetworkRules(rules *netpolicy.Rules, config *pgx.ConnConfig) error {
	var first string
	var tries []*pgconn.FallbackConfig
	var refusal error
	primary := &pgconn.FallbackConfig{Host: config.Host, Port: config.Port, TLSConfig: config.TLSConfig}
	for i, try := range append([]*pgconn.FallbackConfig{primary}, config.Fallbacks...) {
		_, address := pgconn.NetworkAddress(try.Host, try.Port)
		access, err := rules.Authorize(netpolicy.Postgres, address)
		if err != nil {
			return err
		}
		if try.TLSConfig != nil && access.HasCertificates() {
			try.TLSConfig, err = access.LoadTLSConfig()
			if err != nil {
				return err
			}
		}
		if !access.IsReadable() {
			config.BuildFrontend = newRedactingFrontend
		}

		password, _ := access.Password(true)
		// The rules give this address no credentials. So don't send the certificate from the worker's PGSSLCERT
		// either.
		if password == "" && !access.HasCertificates() {
			config.SSLCertMode = "disable"
		}
		if i == 0 {
			first = address
			config.Password = password
		} else if password != config.Password {
			return processor.Ineligible("the URL of PostgreSQL names %s and %s, which have different passwords on this worker (--allow-connect)",
				first, address)
		}

		// Keep this try unless it would send a password over a connection that the rules consider unsafe.
		if _, refusal = access.Password(try.TLSConfig != nil); refusal == nil || password == "" {
			tries = append(tries, try)
		}
	}

	if len(tries) == 0 {
		return refusal
	}
	config.Host = tries[0].Host
	config.Port = tries[0].Port
	config.TLSConfig = tries[0].TLSConfig
	config.Fallbacks = tries[1:]
	return nil
}
