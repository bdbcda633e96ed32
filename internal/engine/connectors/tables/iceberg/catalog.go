package iceberg

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
)

const (
	// requestTimeout limits one request to a catalog, including the time to read the response.
	requestTimeout = 2 * time.Minute
	// urlForm is the advice for a malformed URL.
	urlForm = "write iceberg://HOST/NAMESPACE/TABLE, and after ? any of warehouse=NAME, path=/PATH/OF/THE/API, scope=SCOPE and tls=true or false, with & between them"
	// defaultScope is the OAuth scope that the specification of REST catalogs defines.
	defaultScope = "catalog"
	// statusTokenExpired is the status with which some catalogs refuse an expired token, in place of 401.
	statusTokenExpired = 419
)

// inCatalog is a table in a REST catalog.
//
// Requests go only to the address in the table's URL. Of the settings that the catalog sends, only those that affect a
// request's path are used. If the catalog names other endpoints, or sends credentials for the table's files, they are
// ignored.
type inCatalog struct {
	table
	rules     *network.Rules
	client    *network.Client
	access    network.Access
	name      string        // the URL without its parameters
	api       url.URL       // up to and including /v1
	grant     network.Grant // the request for a token, if the password is ID:SECRET
	warehouse string
	namespace []string
	tableName string
	routes    atomic.Pointer[routes]
}

// routes holds the URL paths of the catalog's endpoints. The paths are escaped, and relative to /v1.
type routes struct{ namespaces, tables, table string }

// InCatalog returns the table iceberg://HOST/NAMESPACE/TABLE of a REST catalog. It makes no connection.
//
// A namespace may have several levels. The URL may have the parameters warehouse, path, scope and tls. The path is the
// part of the catalog's URI after the host. TLS is on by default, except for loopback addresses. The address's password
// is a bearer token, or OAuth client credentials; see token. The table's files may also be in the given places.
func InCatalog(storage lake.Storage, rules *network.Rules, tableURL string, places ...string) (lake.Committer, error) {
	to, err := url.Parse(tableURL)
	if namesHost := err == nil && to.Scheme == "iceberg" && to.Hostname() != ""; !namesHost || to.Fragment != "" {
		return nil, processor.Fatal("the URL of an Iceberg table is malformed: %s", urlForm)
	}
	c := &inCatalog{rules: rules, client: rules.Client(network.Iceberg, requestTimeout), name: "iceberg://" + to.Host + to.Path}
	c.storage = storage
	c.places = places
	c.load = c.loadTable
	if err := cmp.Or(c.parseNames(to), c.parseParameters(to)); err != nil {
		return nil, err
	}
	c.access, err = rules.Access(network.Iceberg, network.AddressOf(&c.api))
	if err != nil {
		return nil, err
	}
	return c, nil
}

func (c *inCatalog) parseNames(to *url.URL) error {
	names := strings.Split(strings.Trim(to.EscapedPath(), "/"), "/")
	if len(names) == 1 { // also accept NAMESPACE.TABLE, as in SQL
		names = strings.Split(names[0], ".")
	}
	for i := range names {
		names[i], _ = url.PathUnescape(names[i]) // url.Parse has checked the escapes
	}
	if len(names) < 2 || slices.ContainsFunc(names, isNoName) {
		return processor.Fatal("%s doesn't name a namespace and a table: %s", c.name, urlForm)
	}
	c.namespace = names[:len(names)-1]
	c.tableName = names[len(names)-1]
	return nil
}

func isNoName(name string) bool { return name == "" || name == "." || name == ".." }

func (c *inCatalog) parseParameters(to *url.URL) error {
	parameters, err := url.ParseQuery(to.RawQuery)
	if to.User != nil || slices.ContainsFunc(location.SecretParameters, parameters.Has) {
		return processor.Fatal("%s: a job can't hold credentials: the catalog's token, or ID:SECRET, comes from MILLRACE_ICEBERG_PASSWORD, or on a worker from --allow-connect", c.name)
	}
	c.api = url.URL{Scheme: "https", Host: to.Host}
	if tls := parameters.Get("tls"); tls == "false" || tls == "" && network.IsLoopback(to.Hostname()) {
		c.api.Scheme = "http"
	}
	for name := range parameters {
		isKnown := slices.Contains([]string{"warehouse", "path", "scope"}, name) ||
			name == "tls" && slices.Contains([]string{"true", "false"}, parameters.Get(name))
		if !isKnown {
			err = errors.New("unknown parameter")
		}
	}
	if err != nil {
		return processor.Fatal("%s has an unknown parameter: %s", c.name, urlForm)
	}
	c.api.Path = strings.TrimSuffix("/"+strings.Trim(parameters.Get("path"), "/"), "/") + "/v1"
	c.warehouse = parameters.Get("warehouse")
	c.grant = network.Grant{URL: c.api.String() + "/oauth/tokens", Scope: cmp.Or(parameters.Get("scope"), defaultScope), Issuer: network.Iceberg}
	return nil
}

// configure fetches the catalog's configuration, once, and returns the paths for later requests.
func (c *inCatalog) configure(ctx context.Context) (*routes, error) {
	if r := c.routes.Load(); r != nil {
		return r, nil
	}
	type settings struct {
		Prefix    string `json:"prefix"`
		Separator string `json:"namespace-separator"`
	}
	var config struct{ Defaults, Overrides settings }
	path := "/config"
	if c.warehouse != "" {
		path += "?warehouse=" + url.QueryEscape(c.warehouse)
	}
	if err := c.call(ctx, path, nil, &config); statusOf(err) == http.StatusNotFound {
		return nil, processor.Fatal("%v: if the catalog's URI has a path or it needs a warehouse, %s", err, urlForm)
	} else if err != nil {
		return nil, err
	}
	r := &routes{}
	for part := range strings.SplitSeq(cmp.Or(config.Overrides.Prefix, config.Defaults.Prefix), "/") {
		part = unescape(part)
		if !isNoName(part) {
			r.namespaces += "/" + escape(part)
		}
	}
	r.namespaces += "/namespaces"
	separator := fmt.Sprintf("%%%02X", unescape(cmp.Or(config.Overrides.Separator, config.Defaults.Separator, "%1F"))[0])
	var levels []string
	for _, level := range c.namespace {
		levels = append(levels, escape(level))
	}
	r.tables = r.namespaces + "/" + strings.Join(levels, separator) + "/tables"
	r.table = r.tables + "/" + escape(c.tableName)
	c.routes.Store(r)
	return r, nil
}

// escape escapes a name for a URL path. It also escapes the plus sign, which some catalogs read as a space.
func escape(name string) string { return strings.ReplaceAll(url.QueryEscape(name), "+", "%20") }

func unescape(text string) string {
	if plain, err := url.PathUnescape(text); err == nil {
		return plain
	}
	return text
}

// loadTable returns the table's current metadata.
func (c *inCatalog) loadTable(ctx context.Context) (*metadata, error) {
	r, err := c.configure(ctx)
	if err != nil {
		return nil, err
	}
	m, err := c.callForTable(ctx, r.table, nil)
	// Trust a 404 only if it comes from the catalog itself. A proxy in front of a stopped catalog may answer 404
	// too. The table would then seem to be gone, together with the record of which epochs were committed.
	if answer, _ := errors.AsType[refusal](err); answer.status == http.StatusNotFound && answer.isCatalogs {
		return nil, noTable(c.name + ": the catalog has no such table")
	}
	return m, err
}

// callForTable makes a request whose answer has the table's metadata.
func (c *inCatalog) callForTable(ctx context.Context, path string, body any) (*metadata, error) {
	var answer struct{ Metadata json.RawMessage }
	if err := c.call(ctx, path, body, &answer); err != nil {
		return nil, err
	}
	m, err := parseMetadata(c.name, answer.Metadata)
	if err != nil {
		return nil, err
	}
	// Refuse a table whose location is a web URL. Otherwise the catalog could make this process send requests to
	// any web server.
	if !lake.MayHoldFiles(m.folder) || !location.IsAbs(m.folder) {
		return nil, m.unsupported("its files at "+location.Redacted(m.folder), "a catalog's tables must be in absolute folders, or in buckets at s3://, gs:// or az://")
	}
	return m, nil
}

// call sends a GET, or a POST if there is a body. It decodes the response into answer, unless answer is nil. If
// the catalog refuses an OAuth token, call tries once more with a new one.
func (c *inCatalog) call(ctx context.Context, path string, body, answer any) error {
	err := c.send(ctx, path, body, answer)
	isExpired := statusOf(err) == http.StatusUnauthorized || statusOf(err) == statusTokenExpired
	if !isExpired || !c.access.HasClientSecret() {
		return err
	}
	network.ForgetTokens(c.grant)
	return c.send(ctx, path, body, answer)
}

// token returns the bearer token. Client credentials are exchanged for it at the catalog's own token endpoint, whose
// address is the one that the password belongs to. On a worker, a job can't choose the endpoint's path: it is the usual
// one, or the one that the operator has named.
func (c *inCatalog) token(ctx context.Context) (string, error) {
	withTLS := c.api.Scheme == "https"
	if !c.access.HasClientSecret() {
		return c.access.Password(withTLS)
	}
	if c.api.Path != "/v1" || c.access.HasTokenURL() {
		if err := c.access.CheckToken(c.grant.URL, withTLS); err != nil {
			return "", err
		}
	}
	return c.rules.Token(ctx, c.grant)
}

// send is like call, but makes only one request.
func (c *inCatalog) send(ctx context.Context, path string, body, answer any) (err error) {
	method := http.MethodGet
	content := []byte(nil)
	token := ""
	if body != nil {
		method = http.MethodPost
		if content, err = json.Marshal(body); err != nil {
			return err
		}
	}
	request, err := http.NewRequestWithContext(ctx, method, c.api.String()+path, bytes.NewReader(content))
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/json")
	if c.access.HasPassword() {
		if token, err = c.token(ctx); err != nil {
			return err
		}
		request.Header.Set("Authorization", "Bearer "+token)
	}
	response, err := c.client.Do(request)
	if err != nil {
		return fmt.Errorf("ask the catalog of %s: %w", c.name, err)
	}
	defer response.Body.Close()
	if content, err = io.ReadAll(io.LimitReader(response.Body, maxFileBytes)); err != nil {
		return fmt.Errorf("read the answer of the catalog of %s: %w", c.name, err)
	}
	if response.StatusCode/100 != 2 {
		return c.explain(response.StatusCode, content, token)
	}
	if answer != nil && json.Unmarshal(content, answer) != nil {
		return processor.Fatal("%s doesn't answer as an Iceberg REST catalog: check the address; Hive's and Glue's own protocols are not supported", c.access.Address())
	}
	return nil
}

// refusal is a catalog's answer with an error status.
type refusal struct {
	status     int
	isCatalogs bool // whether the response is in a catalog's error format, unlike a proxy's
	error           // a *processor.Failure if a retry would fail in the same way
}

func (r refusal) Unwrap() error { return r.error }

// statusOf returns the HTTP status of an error, or 0.
func statusOf(err error) int {
	r, _ := errors.AsType[refusal](err)
	return r.status
}

func (c *inCatalog) explain(status int, content []byte, token string) error {
	var answer struct{ Error struct{ Message string } }
	_ = json.Unmarshal(content, &answer) // ignore errors: a proxy's response has no message
	message := c.access.Redact(cmp.Or(answer.Error.Message, http.StatusText(status)))
	if token != "" {
		message = strings.ReplaceAll(message, token, "(the token)")
	}
	text := fmt.Sprintf("the catalog of %s answers %d %.300q", c.name, status, message)
	r := refusal{status: status, isCatalogs: answer.Error.Message != "", error: processor.Fatal("%s", text)}
	switch {
	case status == http.StatusUnauthorized, status == http.StatusForbidden, status == statusTokenExpired:
		r.error = processor.Ineligible("%s: it needs a password with the right to use this table, which is a valid token, or OAuth client credentials as ID:SECRET; %s", text, c.access.PasswordRemedy())
	case status/100 == 3:
		r.error = processor.Fatal("%s, and redirects are not followed: name the final address", text)
	case status/100 == 5 || slices.Contains([]int{
		http.StatusNotFound, http.StatusRequestTimeout, http.StatusConflict, http.StatusTooManyRequests,
	}, status):
		r.error = errors.New(text)
	}
	return r
}
