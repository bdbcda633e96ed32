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
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file is the client of an Iceberg REST catalog, which holds the current metadata of each table. The first request
// fetches /v1/config, whose response determines the paths of the others. An HTTP error is classified in newStatusError,
// so that a temporary one is retried, and a lack of credentials makes the worker ineligible. Commits are in commit.go.

const (
	// requestTimeout limits one request to a catalog, including the time to read the response.
	requestTimeout = 2 * time.Minute
	// urlSyntaxAdvice is the advice for a malformed URL.
	urlSyntaxAdvice = "write iceberg://HOST/NAMESPACE/TABLE, and after ? any of warehouse=NAME, path=/PATH/OF/THE/API, scope=SCOPE and tls=true or false, with & between them"
	// defaultOAuthScope is the OAuth scope that the specification of REST catalogs defines.
	defaultOAuthScope = "catalog"
	// statusTokenExpired is the status with which some catalogs refuse an expired token, in place of 401.
	statusTokenExpired = 419
)

// catalogTable is a table in a REST catalog.
//
// Requests go only to the address in the table's URL. Of the settings that the catalog sends, only those that affect a
// request's path are used. If the catalog names other endpoints, or sends credentials for the table's files, they are
// ignored.
type catalogTable struct {
	table
	networkRules  *netpolicy.Rules
	client        *netpolicy.HTTPClient
	networkAccess netpolicy.AddressPolicy
	displayURL    string               // the URL without its parameters
	apiBaseURL    url.URL              // up to and including /v1
	oauthGrant    netpolicy.OAuthGrant // the request for a token, if the password is ID:SECRET
	warehouse     string
	namespace     []string
	tableName     string
	cachedPaths   atomic.Pointer[endpointPaths]
}

// endpointPaths holds the URL paths of the catalog's endpoints. The paths are escaped, and relative to /v1.
type endpointPaths struct{ namespaces, tables, table string }

// OpenInCatalog returns the table iceberg://HOST/NAMESPACE/TABLE of a REST catalog. It makes no connection.
//
// A namespace may have several levels. The URL may have the parameters warehouse, path, scope and tls. The path is the
// part of the catalog's URI after the host. TLS is on by default, except for loopback addresses. The address's password
// is a bearer token, or OAuth client credentials; see fetchBearerToken. The table's files may also be in the extra
// folders.
func OpenInCatalog(storage lake.Storage, rules *netpolicy.Rules, tableURL string, extraFolders ...string) (lake.WritableTable, error) {
	parsed, err := url.Parse(tableURL)
	namesHost := err == nil && parsed.Scheme == "iceberg" && parsed.Hostname() != ""
	if !namesHost || parsed.Fragment != "" {
		return nil, processor.Fatal("the URL of an Iceberg table is malformed: %s", urlSyntaxAdvice)
	}

	c := &catalogTable{
		networkRules: rules,
		client:       rules.NewHTTPClient(netpolicy.Iceberg, requestTimeout),
		displayURL:   "iceberg://" + parsed.Host + parsed.Path,
	}
	c.storage = storage
	c.extraFolders = extraFolders
	c.loadMetadata = c.loadTable
	if err := c.parseNamespaceAndTable(parsed); err != nil {
		return nil, err
	}
	if err := c.parseURLParameters(parsed); err != nil {
		return nil, err
	}

	c.networkAccess, err = rules.Authorize(netpolicy.Iceberg, netpolicy.HostPort(&c.apiBaseURL))
	if err != nil {
		return nil, err
	}
	return c, nil
}

func (c *catalogTable) parseNamespaceAndTable(tableURL *url.URL) error {
	names := strings.Split(strings.Trim(tableURL.EscapedPath(), "/"), "/")
	if len(names) == 1 { // also accept NAMESPACE.TABLE, as in SQL
		names = strings.Split(names[0], ".")
	}
	for i := range names {
		names[i], _ = url.PathUnescape(names[i]) // url.Parse has checked the escapes
	}

	if len(names) < 2 || slices.ContainsFunc(names, isEmptyOrDotSegment) {
		return processor.Fatal("%s doesn't name a namespace and a table: %s", c.displayURL, urlSyntaxAdvice)
	}
	c.namespace = names[:len(names)-1]
	c.tableName = names[len(names)-1]
	return nil
}

func isEmptyOrDotSegment(name string) bool { return name == "" || name == "." || name == ".." }

func (c *catalogTable) parseURLParameters(tableURL *url.URL) error {
	parameters, err := url.ParseQuery(tableURL.RawQuery)
	if tableURL.User != nil || slices.ContainsFunc(location.SecretParameters, parameters.Has) {
		return processor.Fatal("%s: a job can't hold credentials: the catalog's token, or ID:SECRET, comes from MILLRACE_ICEBERG_PASSWORD, or on a worker from --allow-connect", c.displayURL)
	}

	c.apiBaseURL = url.URL{Scheme: "https", Host: tableURL.Host}
	if tls := parameters.Get("tls"); tls == "false" || tls == "" && netpolicy.IsLoopback(tableURL.Hostname()) {
		c.apiBaseURL.Scheme = "http"
	}

	for name := range parameters {
		isKnown := slices.Contains([]string{"warehouse", "path", "scope"}, name) ||
			name == "tls" && slices.Contains([]string{"true", "false"}, parameters.Get(name))
		if !isKnown {
			err = errors.New("unknown parameter")
		}
	}
	if err != nil {
		return processor.Fatal("%s has an unknown parameter: %s", c.displayURL, urlSyntaxAdvice)
	}

	c.apiBaseURL.Path = strings.TrimSuffix("/"+strings.Trim(parameters.Get("path"), "/"), "/") + "/v1"
	c.warehouse = parameters.Get("warehouse")
	c.oauthGrant = netpolicy.OAuthGrant{
		TokenURL:       c.apiBaseURL.String() + "/oauth/tokens",
		Scope:          cmp.Or(parameters.Get("scope"), defaultOAuthScope),
		IssuingService: netpolicy.Iceberg,
	}
	return nil
}

// loadEndpointPaths fetches the catalog's configuration, once, and returns the paths for later requests.
func (c *catalogTable) loadEndpointPaths(ctx context.Context) (*endpointPaths, error) {
	if paths := c.cachedPaths.Load(); paths != nil {
		return paths, nil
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
	if err := c.sendWithTokenRefresh(ctx, path, nil, &config); httpStatusCode(err) == http.StatusNotFound {
		return nil, processor.Fatal("%v: if the catalog's URI has a path or it needs a warehouse, %s", err, urlSyntaxAdvice)
	} else if err != nil {
		return nil, err
	}

	paths := &endpointPaths{}
	for part := range strings.SplitSeq(cmp.Or(config.Overrides.Prefix, config.Defaults.Prefix), "/") {
		part = unescapeIfValid(part)
		if !isEmptyOrDotSegment(part) {
			paths.namespaces += "/" + escapePathSegment(part)
		}
	}
	paths.namespaces += "/namespaces"

	// The levels of a namespace share one path segment, separated by a percent-encoded byte.
	separator := fmt.Sprintf("%%%02X", unescapeIfValid(cmp.Or(config.Overrides.Separator, config.Defaults.Separator, "%1F"))[0])
	var levels []string
	for _, level := range c.namespace {
		levels = append(levels, escapePathSegment(level))
	}
	paths.tables = paths.namespaces + "/" + strings.Join(levels, separator) + "/tables"
	paths.table = paths.tables + "/" + escapePathSegment(c.tableName)
	c.cachedPaths.Store(paths)
	return paths, nil
}

// escapePathSegment escapes a name for a URL path. It also escapes the plus sign, which some catalogs read as a space.
func escapePathSegment(name string) string {
	return strings.ReplaceAll(url.QueryEscape(name), "+", "%20")
}

func unescapeIfValid(text string) string {
	if plain, err := url.PathUnescape(text); err == nil {
		return plain
	}
	return text
}

// loadTable returns the table's current metadata.
func (c *catalogTable) loadTable(ctx context.Context) (*tableMetadata, error) {
	paths, err := c.loadEndpointPaths(ctx)
	if err != nil {
		return nil, err
	}

	m, err := c.requestTableMetadata(ctx, paths.table, nil)
	// Trust a 404 only if it comes from the catalog itself. A proxy in front of a stopped catalog may return 404
	// too. The table would then seem to be gone, together with the record of which epochs were committed.
	if statusErr, _ := errors.AsType[httpStatusError](err); statusErr.status == http.StatusNotFound && statusErr.isFromCatalog {
		return nil, tableNotFoundError(c.displayURL + ": the catalog has no such table")
	}
	return m, err
}

// requestTableMetadata makes a request whose response has the table's metadata.
func (c *catalogTable) requestTableMetadata(ctx context.Context, path string, body any) (*tableMetadata, error) {
	var response struct{ Metadata json.RawMessage }
	if err := c.sendWithTokenRefresh(ctx, path, body, &response); err != nil {
		return nil, err
	}
	m, err := parseMetadata(c.displayURL, response.Metadata)
	if err != nil {
		return nil, err
	}

	// Refuse a table whose location is a web URL. Otherwise the catalog could make this process send requests to
	// any web server.
	if !lake.IsLocalOrBucketPath(m.tableFolder) || !location.IsAbs(m.tableFolder) {
		return nil, m.unsupportedError("its files at "+location.Redacted(m.tableFolder), "a catalog's tables must be in absolute folders, or in buckets at s3://, gs:// or az://")
	}
	// A container's name is unique only within its account. With another account, an append would write its files
	// there, and commit paths at which no other engine finds them.
	if err := c.storage.CheckAccount(m.Location); err != nil {
		return nil, err
	}
	return m, nil
}

// sendWithTokenRefresh sends a GET, or a POST if there is a body. It decodes the response into result, unless result is
// nil. If the catalog refuses an OAuth token, it tries once more with a new one.
func (c *catalogTable) sendWithTokenRefresh(ctx context.Context, path string, body, result any) error {
	err := c.sendRequest(ctx, path, body, result)
	isExpired := httpStatusCode(err) == http.StatusUnauthorized || httpStatusCode(err) == statusTokenExpired
	if !isExpired || !c.networkAccess.HasClientSecret() {
		return err
	}
	netpolicy.InvalidateTokens(c.oauthGrant)
	return c.sendRequest(ctx, path, body, result)
}

// fetchBearerToken returns the bearer token. Client credentials are exchanged for it at the catalog's own token
// endpoint, whose address is the one that the password belongs to. On a worker, a job can't choose the endpoint's path:
// it is the default one, or the one that the operator has named.
func (c *catalogTable) fetchBearerToken(ctx context.Context) (string, error) {
	withTLS := c.apiBaseURL.Scheme == "https"
	if !c.networkAccess.HasClientSecret() {
		return c.networkAccess.Password(withTLS)
	}
	if c.apiBaseURL.Path != "/v1" || c.networkAccess.HasTokenURL() {
		if err := c.networkAccess.CheckTokenAllowed(c.oauthGrant.TokenURL, withTLS); err != nil {
			return "", err
		}
	}
	return c.networkRules.OAuthToken(ctx, c.oauthGrant)
}

// sendRequest is like sendWithTokenRefresh, but makes only one request.
func (c *catalogTable) sendRequest(ctx context.Context, path string, body, result any) (err error) {
	method := http.MethodGet
	content := []byte(nil)
	token := ""
	if body != nil {
		method = http.MethodPost
		if content, err = json.Marshal(body); err != nil {
			return err
		}
	}

	request, err := http.NewRequestWithContext(ctx, method, c.apiBaseURL.String()+path, bytes.NewReader(content))
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/json")
	if c.networkAccess.HasPassword() {
		if token, err = c.fetchBearerToken(ctx); err != nil {
			return err
		}
		request.Header.Set("Authorization", "Bearer "+token)
	}

	response, err := c.client.Do(request)
	if err != nil {
		return fmt.Errorf("ask the catalog of %s: %w", c.displayURL, err)
	}
	defer response.Body.Close()
	if content, err = io.ReadAll(io.LimitReader(response.Body, maxMetadataFileBytes)); err != nil {
		return fmt.Errorf("read the answer of the catalog of %s: %w", c.displayURL, err)
	}

	if response.StatusCode/100 != 2 {
		return c.newStatusError(response.StatusCode, content, token)
	}
	if result != nil && json.Unmarshal(content, result) != nil {
		return processor.Fatal("%s doesn't answer as an Iceberg REST catalog: check the address; Hive's and Glue's own protocols are not supported", c.networkAccess.Address())
	}
	return nil
}

// httpStatusError is a catalog's response with an error status.
type httpStatusError struct {
	status        int
	isFromCatalog bool // whether the response is in a catalog's error format, unlike a proxy's
	error              // a *processor.Failure if a retry would fail in the same way
}

func (e httpStatusError) Unwrap() error { return e.error }

// httpStatusCode returns the HTTP status of an error, or 0.
func httpStatusCode(err error) int {
	statusErr, _ := errors.AsType[httpStatusError](err)
	return statusErr.status
}

// newStatusError returns the error for a response with an error status. It removes secrets from the catalog's message.
func (c *catalogTable) newStatusError(status int, content []byte, token string) error {
	var response struct{ Error struct{ Message string } }
	_ = json.Unmarshal(content, &response) // ignore errors: a proxy's response has no message
	message := c.networkAccess.Redact(cmp.Or(response.Error.Message, http.StatusText(status)))
	if token != "" {
		message = strings.ReplaceAll(message, token, "(the token)")
	}

	text := fmt.Sprintf("the catalog of %s answers %d %.300q", c.displayURL, status, message)
	statusErr := httpStatusError{status: status, isFromCatalog: response.Error.Message != "", error: processor.Fatal("%s", text)}
	switch {
	case status == http.StatusUnauthorized, status == http.StatusForbidden, status == statusTokenExpired:
		statusErr.error = processor.Ineligible("%s: it needs a password with the right to use this table, which is a valid token, or OAuth client credentials as ID:SECRET; %s", text, c.networkAccess.PasswordSetupHint())
	case status/100 == 3:
		statusErr.error = processor.Fatal("%s, and redirects are not followed: name the final address", text)
	case status/100 == 5 || slices.Contains([]int{
		http.StatusNotFound, http.StatusRequestTimeout, http.StatusConflict, http.StatusTooManyRequests,
	}, status):
		statusErr.error = errors.New(text) // a retry may succeed
	}
	return statusErr
}
