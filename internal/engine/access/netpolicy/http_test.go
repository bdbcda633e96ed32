package netpolicy

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// httpGet returns a response's status and body, or the error.
func httpGet(r *Rules, url string) string {
	client := r.NewHTTPClient(SchemaRegistry, time.Minute)
	defer client.CloseIdleConnections()
	answer, err := client.Do(must.Get(http.NewRequest(http.MethodGet, url, nil)))
	if err != nil {
		return err.Error()
	}
	defer answer.Body.Close()
	return fmt.Sprint(answer.StatusCode, " ", string(must.Get(io.ReadAll(answer.Body))))
}

func TestHTTPClient_SendsOnlyTheAddressCredentials(t *testing.T) {
	t.Setenv("SECRET", "hunter2")
	authority := must.Get(testservers.NewAuthority(t.TempDir()))
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/moved" {
			http.Redirect(w, r, "/", http.StatusTemporaryRedirect)
		}
		_, password, _ := r.BasicAuth()
		fmt.Fprintf(w, "password=%s certificates=%d", password, len(r.TLS.PeerCertificates))
	}))
	server.TLS = must.Get(authority.ServerTLS())
	server.StartTLS()
	defer server.Close()
	fill := strings.NewReplacer("HOST", server.Listener.Addr().String(), "CA", authority.CAFile, "CERT", must.Get(authority.Issue("me"))).Replace
	for _, c := range []struct{ rules, url, want string }{
		{"HOST=SECRET?ca=CA&cert=CERT", "https://me@HOST", "200 password=hunter2 certificates=1"},
		{"HOST=SECRET HOST?ca=CA", "https://HOST", "200 password= certificates=0"},
		{"HOST?ca=CA other:1=SECRET?cert=CERT", "https://HOST", "200 password= certificates=0"},
		{"HOST?ca=CA other:1=SECRET", "https://me@HOST", "no password for HOST"},
		{"HOST other:1?ca=CA", "https://HOST", "--allow-connect 'HOST?ca=FILE'"},
		{"other:1", "https://HOST", "may not connect"},
		{"HOST?ca=CA", "https://HOST/moved", "307 "},
		{"registry:80=SECRET", "http://me@registry", "only with TLS"},
		// A token endpoint's secret and certificate are used only to get tokens.
		{"HOST=SECRET?ca=CA&cert=CERT broker:1?token_url=https://HOST/token", "https://me@HOST", "no password"},
		{"HOST=SECRET?ca=CA&cert=CERT broker:1?token_url=https://HOST/token", "https://HOST", "200 password= certificates=0"},
	} {
		var rules []string
		for rule := range strings.FieldsSeq(c.rules) {
			rules = append(rules, fill(rule))
		}
		if got := httpGet(must.Get(ParseRules(rules)), fill(c.url)); !strings.Contains(got, fill(c.want)) {
			t.Errorf("%+v: got %s", c, got)
		}
	}
	t.Setenv("MILLRACE_REGISTRY_CA", authority.CAFile)
	t.Setenv("MILLRACE_REGISTRY_PASSWORD", "own")
	for rule, want := range map[string]string{"other:1=SECRET": "own", "other:1,HOST=SECRET?ca=CA": "hunter2"} {
		t.Setenv("MILLRACE_ALLOW_CONNECT", fill(rule))
		if got := httpGet(nil, fill("https://me@HOST")); !strings.Contains(got, "password="+want) {
			t.Errorf("the user's own process with %s: got %s", rule, got)
		}
	}
}

func TestOAuthToken_CachesRenewsAndSurvivesOutage(t *testing.T) {
	t.Setenv("MILLRACE_OAUTH_PASSWORD", "hunter2")
	var given, status atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		w.Header().Set("Location", "/elsewhere")
		if r.URL.Path != "/" {
			t.Error("a redirect was followed")
		}
		if w.WriteHeader(int(status.Load())); status.Load() != http.StatusOK {
			fmt.Fprint(w, `{"error":"wrong hunter2"}`)
			return
		}
		fmt.Fprintf(w, `{"access_token":"token-%d","expires_in":3600}`, given.Add(1))
	}))
	defer server.Close()
	for _, c := range []struct {
		after  time.Duration
		status int32
		want   string
	}{
		{0, 200, "token-1"}, {20 * time.Minute, 200, "token-1"}, {20 * time.Minute, 200, "token-2"},
		{40 * time.Minute, 503, "token-2"}, {40 * time.Minute, 503, "answers 503"},
		{0, 401, "MILLRACE_OAUTH_PASSWORD"}, {0, 307, "redirects are not followed"}, {0, 200, "token-3"},
	} {
		for key, old := range tokenCache.tokens {
			tokenCache.tokens[key] = cachedToken{old.accessToken, old.renewAt.Add(-c.after), old.expiresAt.Add(-c.after)}
		}
		status.Store(c.status)
		got, err := (*Rules)(nil).OAuthToken(t.Context(), OAuthGrant{TokenURL: server.URL, ClientID: "me"})
		if got = fmt.Sprint(got, err); !strings.Contains(got, c.want) || strings.Contains(got, "hunter2") {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}
