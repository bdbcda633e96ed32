package netpolicy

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
	// tokenRequestTimeout limits one request for a token.
	tokenRequestTimeout = 4 * time.Second
	// defaultTokenLifetime applies to a token whose endpoint doesn't say when it expires.
	defaultTokenLifetime = time.Minute
	// maxCachedTokens bounds the cache, because jobs choose the client IDs and scopes.
	maxCachedTokens = 256
)

// OAuthGrant describes a request for an OAuth token with client credentials.
type OAuthGrant struct {
	// TokenURL is the token endpoint. The client secret is the password of the endpoint's address.
	TokenURL string
	// ClientID identifies the client.
	ClientID string
	// Scope lists the requested scopes, separated by spaces.
	Scope string
	// IssuingService is set for a service that issues its own tokens. The password of its address is then ID:SECRET,
	// and ClientID is empty. The tokens may be sent only to that address.
	IssuingService Service
}

// tokenCache caches this process's tokens, because a job opens many connections and endpoints limit their rate.
var tokenCache struct {
	sync.Mutex
	tokens map[tokenCacheKey]cachedToken
}

// tokenCacheKey is the key of a cached token. It includes the secret, so that a token goes only to a caller who could
// have requested it.
type tokenCacheKey struct {
	OAuthGrant
	clientSecret string
}

// cachedToken is an access token. From renewAt until expiresAt, it is used only if fetching a new one fails.
type cachedToken struct {
	accessToken        string
	renewAt, expiresAt time.Time
}

// OAuthToken returns a token. It fetches a new token after half of the old token's lifetime. If the endpoint is down,
// it returns the old token until that expires. The caller must call AddressPolicy.CheckTokenAllowed before it sends the
// token to any address other than the endpoint's.
func (r *Rules) OAuthToken(ctx context.Context, g OAuthGrant) (string, error) {
	tokenURL, err := url.Parse(g.TokenURL)
	if err != nil {
		return "", processor.Fatal("token_url can't be read: write https://host/path")
	}
	endpoint, err := r.Authorize(cmp.Or(g.IssuingService, OAuth), HostPort(tokenURL))
	if err != nil {
		return "", err
	}
	secret, err := endpoint.Password(tokenURL.Scheme == "https")
	if err != nil {
		return "", err
	}

	key := tokenCacheKey{g, secret}
	tokenCache.Lock()
	cached := tokenCache.tokens[key]
	tokenCache.Unlock()
	if time.Now().Before(cached.renewAt) {
		return cached.accessToken, nil
	}

	fresh, err := r.fetchToken(ctx, key, endpoint)
	if err != nil {
		if time.Now().Before(cached.expiresAt) {
			return cached.accessToken, nil
		}
		return "", err
	}

	// A full cache is simply emptied, which costs one extra request for each token that is still in use.
	tokenCache.Lock()
	defer tokenCache.Unlock()
	if tokenCache.tokens == nil || len(tokenCache.tokens) >= maxCachedTokens {
		tokenCache.tokens = map[tokenCacheKey]cachedToken{}
	}
	tokenCache.tokens[key] = fresh
	return fresh.accessToken, nil
}

// InvalidateTokens removes a grant's tokens from the cache. Call it after a server has refused one of them.
func InvalidateTokens(g OAuthGrant) {
	tokenCache.Lock()
	defer tokenCache.Unlock()
	maps.DeleteFunc(tokenCache.tokens, func(key tokenCacheKey, _ cachedToken) bool { return key.OAuthGrant == g })
}

// fetchToken requests a token through an HTTPClient, so that the rules also apply to the OAuth library's requests.
func (r *Rules) fetchToken(ctx context.Context, key tokenCacheKey, endpoint AddressPolicy) (cachedToken, error) {
	client := r.NewHTTPClient(cmp.Or(key.IssuingService, OAuth), tokenRequestTimeout)
	defer client.CloseIdleConnections()
	ctx = context.WithValue(ctx, oauth2.HTTPClient, &http.Client{Transport: clientRoundTripper{client}, CheckRedirect: refuseRedirects})

	config := clientcredentials.Config{
		ClientID:     key.ClientID,
		ClientSecret: key.clientSecret,
		TokenURL:     key.TokenURL,
		Scopes:       strings.Fields(key.Scope),
	}
	if key.IssuingService != "" {
		config.ClientID, config.ClientSecret, _ = strings.Cut(key.clientSecret, ":")
		config.AuthStyle = oauth2.AuthStyleInParams
	}

	requestedAt := time.Now()
	token, err := config.Token(ctx)
	if refusal, is := errors.AsType[*oauth2.RetrieveError](err); is {
		return cachedToken{}, tokenRefusalError(refusal, key, endpoint)
	}
	if failure, is := errors.AsType[*processor.Failure](err); is {
		return cachedToken{}, failure
	}
	if urlErr, is := errors.AsType[*url.Error](err); is {
		return cachedToken{}, fmt.Errorf("get a token from %s: %w", endpoint.address, urlErr.Err)
	}
	if err != nil {
		return cachedToken{}, processor.Fatal("%s answers without a token: %s", endpoint.address, key.tokenEndpointHint("check token_url"))
	}

	expiresAt := cmp.Or(token.Expiry, requestedAt.Add(defaultTokenLifetime))
	lifetime := expiresAt.Sub(requestedAt)
	return cachedToken{accessToken: token.AccessToken, renewAt: requestedAt.Add(lifetime / 2), expiresAt: expiresAt}, nil
}

// tokenRefusalError returns the error for a refused token request. It includes only the response's error code and not
// its text, because an endpoint may echo the request.
func tokenRefusalError(refusal *oauth2.RetrieveError, key tokenCacheKey, endpoint AddressPolicy) error {
	status := refusal.Response.StatusCode
	summary := strings.TrimSpace(fmt.Sprintf("%s answers %d %.40s", endpoint.address, status, endpoint.Redact(refusal.ErrorCode)))
	isTransient := status >= http.StatusInternalServerError || status == http.StatusTooManyRequests || status == http.StatusRequestTimeout
	isRedirect := status >= http.StatusMultipleChoices && status < http.StatusBadRequest

	switch {
	case isTransient:
		return errors.New("get a token: " + summary)
	case isRedirect:
		return processor.Fatal("get a token: %s, and redirects are not followed: %s", summary, key.tokenEndpointHint("give the final token_url"))
	case key.IssuingService != "" && (status == http.StatusBadRequest || status == http.StatusUnauthorized):
		return processor.Ineligible("get a token for the scope %q: %s: check scope= in the URL, and the password's ID:SECRET; %s", key.Scope, summary, endpoint.PasswordSetupHint())
	case key.IssuingService != "":
		return processor.Ineligible("get a token: %s: %s", summary, externalIssuerHint)
	}
	return processor.Ineligible("get a token for %s: %s: check token_url, the client ID, the scope and the secret; %s", key.ClientID, summary, endpoint.PasswordSetupHint())
}

// externalIssuerHint is the advice for a service that should issue its own tokens, but doesn't.
const externalIssuerHint = "ID:SECRET goes only to this server's own token endpoint, so get a token from its identity provider, and use that as the password"

// tokenEndpointHint returns the advice for a token endpoint that doesn't work. The argument applies if the job names
// the endpoint.
func (g OAuthGrant) tokenEndpointHint(forTokenURL string) string {
	if g.IssuingService != "" {
		return externalIssuerHint
	}
	return forTokenURL
}

// clientRoundTripper adapts an HTTPClient to http.RoundTripper, for the OAuth library.
type clientRoundTripper struct{ *HTTPClient }

// RoundTrip implements http.RoundTripper.
func (t clientRoundTripper) RoundTrip(request *http.Request) (*http.Response, error) {
	return t.Do(request)
}
