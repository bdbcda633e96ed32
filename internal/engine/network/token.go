package network

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"time"

	"golang.org/x/oauth2"
	"golang.org/x/oauth2/clientcredentials"

	"github.com/millrace/millrace/internal/engine/processor"
)

const (
	// tokenTimeout limits one request for a token.
	tokenTimeout = 4 * time.Second
	// assumedLifetime applies to a token whose endpoint doesn't say when it expires.
	assumedLifetime = time.Minute
	// maxTokens bounds the cache, because jobs choose the client IDs and scopes.
	maxTokens = 256
)

// Grant describes a request for an OAuth token with client credentials.
type Grant struct {
	// URL is the token endpoint. The client secret is the password of the endpoint's address.
	URL string
	// ClientID identifies the client.
	ClientID string
	// Scope has the wanted scopes, separated by spaces.
	Scope string
	// Issuer is set for a service that issues its own tokens. The password of its address is then ID:SECRET, and
	// ClientID is empty. The tokens may be sent only to that address.
	Issuer Service
}

// tokens caches this process's tokens, because a job opens many connections and endpoints limit their rate.
var tokens struct {
	sync.Mutex
	of map[tokenKey]token
}

// tokenKey is the key of a cached token. It includes the secret, so that a token goes only to a caller who could
// have requested it.
type tokenKey struct {
	Grant
	secret string
}

type token struct {
	text           string
	renew, expires time.Time
}

// Token returns a token. It fetches a new token after half of the old token's lifetime. If the endpoint is down,
// it returns the old token until that expires. The caller must call Access.CheckToken before it sends the token
// to another address than the endpoint's.
func (r *Rules) Token(ctx context.Context, g Grant) (string, error) {
	to, err := url.Parse(g.URL)
	if err != nil {
		return "", processor.Fatal("token_url can't be read: write https://host/path")
	}
	endpoint, err := r.Access(cmp.Or(g.Issuer, OAuth), AddressOf(to))
	if err != nil {
		return "", err
	}
	secret, err := endpoint.Password(to.Scheme == "https")
	if err != nil {
		return "", err
	}
	key := tokenKey{g, secret}
	tokens.Lock()
	old := tokens.of[key]
	tokens.Unlock()
	if time.Now().Before(old.renew) {
		return old.text, nil
	}
	fresh, err := r.fetchToken(ctx, key, endpoint)
	if err != nil && time.Now().Before(old.expires) {
		return old.text, nil
	} else if err != nil {
		return "", err
	}
	tokens.Lock()
	defer tokens.Unlock()
	if tokens.of == nil || len(tokens.of) >= maxTokens {
		tokens.of = map[tokenKey]token{}
	}
	tokens.of[key] = fresh
	return fresh.text, nil
}

// ForgetTokens removes a grant's tokens from the cache. Call it after a server has refused one of them.
func ForgetTokens(g Grant) {
	tokens.Lock()
	defer tokens.Unlock()
	maps.DeleteFunc(tokens.of, func(key tokenKey, _ token) bool { return key.Grant == g })
}

func (r *Rules) fetchToken(ctx context.Context, key tokenKey, endpoint Access) (token, error) {
	client := r.Client(cmp.Or(key.Issuer, OAuth), tokenTimeout)
	defer client.CloseIdleConnections()
	ctx = context.WithValue(ctx, oauth2.HTTPClient, &http.Client{Transport: transport{client}, CheckRedirect: stayHere})
	config := clientcredentials.Config{
		ClientID:     key.ClientID,
		ClientSecret: key.secret,
		TokenURL:     key.URL,
		Scopes:       strings.Fields(key.Scope),
	}
	if key.Issuer != "" {
		config.ClientID, config.ClientSecret, _ = strings.Cut(key.secret, ":")
		config.AuthStyle = oauth2.AuthStyleInParams
	}
	asked := time.Now()
	got, err := config.Token(ctx)
	if refusal, is := errors.AsType[*oauth2.RetrieveError](err); is {
		return token{}, explainRefusal(refusal, key, endpoint)
	}
	if failure, is := errors.AsType[*processor.Failure](err); is {
		return token{}, failure
	}
	if of, is := errors.AsType[*url.Error](err); is {
		return token{}, fmt.Errorf("get a token from %s: %w", endpoint.address, of.Err)
	} else if err != nil {
		return token{}, processor.Fatal("%s answers without a token: %s", endpoint.address, key.advice("check token_url"))
	}
	expires := cmp.Or(got.Expiry, asked.Add(assumedLifetime))
	return token{text: got.AccessToken, renew: asked.Add(expires.Sub(asked) / 2), expires: expires}, nil
}

// explainRefusal returns the error for a refused token request. It includes only the response's error code and not
// its text, because an endpoint may echo the request.
func explainRefusal(refusal *oauth2.RetrieveError, key tokenKey, endpoint Access) error {
	status := refusal.Response.StatusCode
	answer := strings.TrimSpace(fmt.Sprintf("%s answers %d %.40s", endpoint.address, status, endpoint.Redact(refusal.ErrorCode)))
	switch {
	case status >= http.StatusInternalServerError, status == http.StatusTooManyRequests, status == http.StatusRequestTimeout:
		return errors.New("get a token: " + answer)
	case status >= http.StatusMultipleChoices && status < http.StatusBadRequest:
		return processor.Fatal("get a token: %s, and redirects are not followed: %s", answer, key.advice("give the final token_url"))
	case key.Issuer != "" && (status == http.StatusBadRequest || status == http.StatusUnauthorized):
		return processor.Ineligible("get a token for the scope %q: %s: check scope= in the URL, and the password's ID:SECRET; %s", key.Scope, answer, endpoint.PasswordRemedy())
	case key.Issuer != "":
		return processor.Ineligible("get a token: %s: %s", answer, ownTokensOnly)
	}
	return processor.Ineligible("get a token for %s: %s: check token_url, the client ID, the scope and the secret; %s", key.ClientID, answer, endpoint.PasswordRemedy())
}

// ownTokensOnly is the advice for a service that should issue its own tokens, but doesn't.
const ownTokensOnly = "ID:SECRET goes only to this server's own token endpoint, so get a token from its identity provider, and use that as the password"

// advice returns the advice for a token endpoint that doesn't work. The argument applies if the job names the endpoint.
func (g Grant) advice(forTokenURL string) string {
	if g.Issuer != "" {
		return ownTokensOnly
	}
	return forTokenURL
}

// transport adapts a Client to http.RoundTripper, for the OAuth library.
type transport struct{ *Client }

// RoundTrip implements http.RoundTripper.
func (t transport) RoundTrip(request *http.Request) (*http.Response, error) { return t.Do(request) }
