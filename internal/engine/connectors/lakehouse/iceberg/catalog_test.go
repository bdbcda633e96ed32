package iceberg

import (
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestCatalog_ParsesTableURLs(t *testing.T) {
	for url, want := range map[string]string{
		"iceberg://host/db/t":                              "https://host/v1 [db] t",
		"iceberg://host:8181/a/b.c/t%2F1?path=api/catalog": "https://host:8181/api/catalog/v1 [a b.c] t/1",
		"iceberg://host/a.b.t?tls=false":                   "http://host/v1 [a b] t",
		"iceberg://localhost:8181/db/t":                    "http://localhost:8181/v1 [db] t",
		"iceberg://[::1]:8181/db/t?tls=true":               "https://[::1]:8181/v1 [db] t",
		"iceberg://host/t":                                 "doesn't name a namespace and a table",
		"iceberg://host/db/../t":                           "doesn't name a namespace and a table",
		"iceberg:///db/t":                                  "malformed",
		"iceberg://host/db/t?tls=no":                       "unknown parameter",
		"iceberg://host/db/t?uri=x":                        "unknown parameter",
		"iceberg://host/db/t?token=hunter2":                "MILLRACE_ICEBERG_PASSWORD",
		"iceberg://me:hunter2@host/db/t":                   "MILLRACE_ICEBERG_PASSWORD",
	} {
		table, err := OpenInCatalog(nil, nil, url)
		got := fmt.Sprint(err)
		if c, is := table.(*catalogTable); is {
			got = fmt.Sprint(c.apiBaseURL.String(), " ", c.namespace, " ", c.tableName)
		}
		if !strings.Contains(got, want) || strings.Contains(got, "hunter2") {
			t.Errorf("%s: got %s, want %s", url, got, want)
		}
	}
}

func loadCatalogSnapshot(t *testing.T, rules *netpolicy.Rules, url string) (*lake.Snapshot, error) {
	table, err := OpenInCatalog(memoryStorage{}, rules, url)
	if err != nil {
		return nil, err
	}
	return table.Snapshot(t.Context(), lake.SnapshotSelector{})
}

func TestCatalog_SendsTokensOnlyToNamedAddress(t *testing.T) {
	other := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { t.Errorf("another server got %s", r.URL) }))
	defer other.Close()
	requests := make(chan string, 100)
	catalog := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		requests <- r.RequestURI + " " + r.Header.Get("Authorization")
		m := newTableBuilder()
		switch filepath.Base(r.URL.Path) {
		case "config":
			fmt.Fprintf(w, `{"defaults":{"prefix":"no"},"overrides":{"prefix":"../main%%7Cw/x","uri":%q,"token":"theirs"}}`, other.URL)
			return
		case "moved":
			http.Redirect(w, r, other.URL, http.StatusTemporaryRedirect)
		case "denied":
			w.WriteHeader(http.StatusUnauthorized)
		case "missing":
			w.WriteHeader(http.StatusNotFound)
		case "proxied":
			http.NotFound(w, r)
			return
		case "web":
			m.metadataJSON["location"] = other.URL + "/t"
		}
		must.OK(t, json.NewEncoder(w).Encode(jsonObject{"metadata": m.metadataJSON, "config": jsonObject{"s3.endpoint": other.URL}, "error": jsonObject{"message": "bad " + r.Header.Get("Authorization")}}))
	}))
	defer catalog.Close()
	address, ca := catalog.Listener.Addr().String(), filepath.Join(t.TempDir(), "ca.pem")
	must.OK(t, os.WriteFile(ca, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: catalog.Certificate().Raw}), 0o600))
	t.Setenv("THE_TOKEN", "hunter2")
	t.Setenv("MILLRACE_ICEBERG_PASSWORD", "the operator's own")
	rules := must.Get(netpolicy.ParseRules([]string{address + "=THE_TOKEN?ca=" + ca, "far:80=THE_TOKEN"}))
	url := func(name string) string { return "iceberg://" + address + "/a/b+c/" + name + "?tls=true&warehouse=w/1" }

	if s, err := loadCatalogSnapshot(t, rules, url("t")); err != nil || s.Folder != "s3://old/t" {
		t.Fatalf("got %+v and %v", s, err)
	}
	want := []string{"/v1/config?warehouse=w%2F1 Bearer hunter2", "/v1/main%7Cw/x/namespaces/a%1Fb%2Bc/tables/t Bearer hunter2"}
	if got := []string{<-requests, <-requests}; !slices.Equal(got, want) {
		t.Errorf("got the requests %q", got)
	}
	for url, want := range map[string]string{
		url("proxied"): "answers 404",
		url("moved"):   "redirects are not followed", url("denied"): "--allow-connect " + address + "=VARIABLE", url("web"): "its files at " + other.URL,
		"iceberg://" + other.Listener.Addr().String() + "/db/t": "may not connect",
		"iceberg://far/db/t?tls=false":                          "only with TLS",
	} {
		_, err := loadCatalogSnapshot(t, rules, url)
		if wantError(t, err, want); strings.Contains(fmt.Sprint(err), "hunter2") {
			t.Errorf("the error %v has the token", err)
		}
	}
	if _, err := loadCatalogSnapshot(t, rules, url("missing")); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("a missing table gives %v", err)
	}
	_, err := loadCatalogSnapshot(t, must.Get(netpolicy.ParseRules([]string{"*"})), url("t"))
	wantError(t, err, "unknown CA")
}

// Two storage accounts may have containers with the same name.
func TestCatalog_RefusesTableInOtherAzureAccount(t *testing.T) {
	t.Setenv("AZURE_STORAGE_CONNECTION_STRING", "")
	t.Setenv("AZURE_STORAGE_ACCOUNT", "mine")
	t.Setenv("AZURE_STORAGE_SERVICE_ENDPOINT", "http://127.0.0.1:1") // no request is sent
	for folder, isRefused := range map[string]bool{
		"abfss://lake@theirs.dfs.core.windows.net/t":  true,
		"wasbs://lake@theirs.blob.core.windows.net/t": true,
		"abfss://lake@mine.dfs.core.windows.net/t":    false,
		"abfs://lake@MINE.dfs.core.windows.net/t":     false,
		"az://lake/t@theirs":                          false,
	} {
		catalog := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			m := newTableBuilder()
			m.metadataJSON["location"] = folder
			must.OK(t, json.NewEncoder(w).Encode(jsonObject{"metadata": m.metadataJSON}))
		}))
		defer catalog.Close()

		table := must.Get(OpenInCatalog(lake.NewStorage(nil), nil, "iceberg://"+catalog.Listener.Addr().String()+"/db/t"))
		_, errExisting := table.Snapshot(t.Context(), lake.SnapshotSelector{})
		_, errNew := table.FolderForNewTable(t.Context())
		for _, err := range []error{errExisting, errNew} {
			if (err != nil) != isRefused || isRefused && !strings.Contains(err.Error(), "?account=theirs") {
				t.Errorf("%s: got %v", folder, err)
			}
		}
	}
}
