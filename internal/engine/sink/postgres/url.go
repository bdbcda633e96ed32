package postgres

import (
	"cmp"
	"maps"
	"net/url"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
)

// urlParameters are the settings that a client's URL may have. None of them reads a file.
var urlParameters = []string{
	"host", "port", "user", "dbname", "sslmode", "channel_binding", "connect_timeout", "target_session_attrs", "application_name", "search_path",
}

const badURL = "the URL of PostgreSQL can't be read: write postgres://user@host:port/database?table=name"

// configOf parses a job's URL. Without rules, PG* variables and ~/.pgpass apply as in
// psql. With rules, the password comes only from the rule for its address.
func configOf(rules *network.Rules, text string) (*pgx.ConnConfig, error) {
	if rules == nil {
		config, err := pgx.ParseConfig(text)
		if err != nil {
			return nil, processor.Fatal(badURL)
		}
		return config, nil
	}
	_, parameters, _ := strings.Cut(text, "?")                                    // package url refuses URLs with several hosts
	query, badQuery := url.ParseQuery(strings.ReplaceAll(parameters, "+", "%2B")) // PostgreSQL doesn't read + as a space
	config, err := pgx.ParseConfigWithOptions(text, pgx.ParseConfigOptions{ParseConfigOptions: pgconn.ParseConfigOptions{ConnStringAllowedKeys: urlParameters}})
	if cmp.Or(badQuery, err) != nil {
		return nil, processor.Fatal("%s; a worker accepts only the parameters %s", badURL, strings.Join(urlParameters, ", "))
	}
	granted, err := checkHosts(rules, config)
	if err != nil {
		return nil, err
	}
	config.Password = granted
	if granted == "" { // The worker's client certificate is a credential too.
		config.SSLCertMode = "disable"
	}
	maps.DeleteFunc(config.RuntimeParams, func(name, _ string) bool { return !query.Has(name) })
	return config, nil
}

// checkHosts checks every host that the driver may try, and returns their common password.
func checkHosts(rules *network.Rules, config *pgx.ConnConfig) (password string, err error) {
	_, first := pgconn.NetworkAddress(config.Host, config.Port)
	for i, host := range append([]*pgconn.FallbackConfig{{Host: config.Host, Port: config.Port}}, config.Fallbacks...) {
		_, address := pgconn.NetworkAddress(host.Host, host.Port)
		access, err := rules.Access(network.Postgres, address)
		if err != nil {
			return "", err
		}
		own, _ := access.Password(true)
		if i > 0 && own != password {
			return "", processor.Unable("sink.postgres.url names %s and %s, which have different passwords on this worker (--allow-connect)", first, address)
		}
		password = own
	}
	return password, nil
}
