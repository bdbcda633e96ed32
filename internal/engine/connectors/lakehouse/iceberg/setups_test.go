package iceberg

import (
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	ice "github.com/apache/iceberg-go"

	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestFindNewerMetadataFile(t *testing.T) {
	// The files of each case are in the order of their times. The hint has led to the one with the star.
	for files, want := range map[string]string{
		"00000-a *00001-b 00003-d 00002-c": "00003-d",
		"00000-a 00001-failed *00001-b":    "",
		"*00002-b 00001-copied":            "",
		"*v9 v11":                          "v11",
		"*v10 v9":                          "",
		"*v7 00000-registered":             "00000-registered",
		"00009-a *v1":                      "",
		"*named 00001-a":                   "00001-a",
		"*v1 temporary":                    "",
	} {
		folder, hinted := t.TempDir(), ""
		for i, name := range strings.Fields(files) {
			path := filepath.Join(folder, strings.TrimPrefix(name, "*")+metadataSuffix)
			if name[0] == '*' {
				hinted = path
			}
			must.OK(t, errors.Join(os.WriteFile(path, nil, 0o600), os.Chtimes(path, time.Time{}, time.Unix(int64(i+1)*100, 0))))
		}
		newer := must.Get(findNewerMetadataFile(t.Context(), lake.NewStorage(nil), hinted))
		if got := strings.TrimSuffix(strings.TrimPrefix(newer, folder+"/"), metadataSuffix); got != want {
			t.Errorf("%s: got %q, want %q", files, got, want)
		}
	}
}

func TestVersionHint_IsStaleAfterTableIsRecreated(t *testing.T) {
	const hinted, lower = "/t/metadata/00007-a.metadata.json", "/t/metadata/00001-b.metadata.json"
	file := func(table string, updated int) []byte {
		return fmt.Appendf(nil, `{"format-version":2,"location":"/t","table-uuid":%q,"last-updated-ms":%d}`, table, updated)
	}
	for content, want := range map[string]string{string(file("new", 6)): lower, string(file("older", 4)): "", string(file("own", 6)): "", "{": ""} {
		if got := must.Get(findNewerMetadataFile(t.Context(), memoryStorage{hinted: file("own", 5), lower: []byte(content)}, hinted)); got != want {
			t.Errorf("beside %s: got %q, want %q", content, got, want)
		}
	}
}

func TestCommit_RefusesMetadataOutsideTableFolder(t *testing.T) {
	m := newTableBuilder().commitFiles("append")
	c := &catalogTable{table: table{storage: m.memoryStorage, loadMetadata: m.open().(*table).loadMetadata}}
	must.OK(t, c.CheckWritable(must.Get(c.Snapshot(t.Context(), lake.SnapshotSelector{}))))
	m.snapshots[0].ManifestListPath = "s3a://old/elsewhere/snap-1.avro"
	m.open()
	wantError(t, c.CheckWritable(must.Get(c.Snapshot(t.Context(), lake.SnapshotSelector{}))), "as with write.metadata.path")
}

// In each case, the writer commits snapshot 2. Snapshot 3 deletes files, and snapshot 4 appends.
func TestWereAllFilesReplaced(t *testing.T) {
	for _, c := range []struct {
		operation, added, total string
		want                    bool
	}{{"delete", "", "0", true}, {"overwrite", "2", "2", true}, {"overwrite", "2", "3", false}, {"replace", "2", "2", false}} {
		m := newTableBuilder().commitFiles("append").commitFiles("append").commitFiles(c.operation).commitFiles("append")
		m.snapshots[1].Summary[writerSummaryKey] = "job"
		m.snapshots[3].Summary[writerSummaryKey] = "later"
		maps.Copy(m.snapshots[2].Summary, map[string]string{"deleted-data-files": "1", "added-data-files": c.added, "total-data-files": c.total})
		catalog := &catalogTable{table: table{loadMetadata: m.open().(*table).loadMetadata}}
		if got := must.Get(catalog.WereAllFilesReplaced(t.Context(), "job")); got != c.want || must.Get(catalog.WereAllFilesReplaced(t.Context(), "later")) {
			t.Errorf("%+v: got %t", c, got)
		}
	}
}

func TestSnapshot_IsSelectedByBranchOrTag(t *testing.T) {
	m := newTableBuilder()
	m.commitFiles("append", m.newDataFile("a.parquet", 1)).commitFiles("append", m.newDataFile("b.parquet", 1))
	m.snapshots[0].SchemaID = new(0)
	m.metadataJSON["schemas"] = []any{m.schema, ice.NewSchema(1, ice.NestedField{ID: 1, Name: "renamed", Type: ice.Int32Type{}})}
	m.metadataJSON["current-schema-id"] = 1
	m.metadataJSON["refs"] = jsonObject{
		"audit": jsonObject{"type": "branch", "snapshot-id": 1}, "v1": jsonObject{"type": "tag", "snapshot-id": 1}, "lost": jsonObject{"type": "tag", "snapshot-id": 9},
	}
	for at, want := range map[lake.SnapshotSelector]string{
		{Branch: "audit"}: "1 renamed", {Tag: "v1"}: "1 p", {Branch: "main"}: "2 renamed",
		{Branch: "v1"}: `has no branch "v1": choose one of "branch=main, branch=audit, tag=lost, tag=v1"`,
		{Tag: "main"}:  `has no tag "main"`, {Tag: "lost"}: "is damaged",
	} {
		s, err := m.open().Snapshot(t.Context(), at)
		if err != nil {
			wantError(t, err, want)
		} else if got := fmt.Sprint(s.Version, " ", s.Columns[0].Name); got != want {
			t.Errorf("%+v: got %s, want %s", at, got, want)
		}
	}
}

func TestRelativeLocation_MapsToTableFolder(t *testing.T) {
	for _, place := range []string{"lake/t", "./t/", "../t", "."} {
		m := newTableBuilder()
		m.commitFiles("append", m.newDataFile(place+"/data/a.parquet", 1))
		m.metadataJSON["location"] = place
		m.snapshots[0].ManifestListPath = place + "/metadata/snap-1.avro"
		m.open()
		m.memoryStorage["/t/metadata/snap-1.avro"] = must.Get(encodeAvroFile(manifestListSchema(), nil, []*manifest{{
			Path: place + "/metadata/m1-0.avro", PartitionSpecID: 1, AddedSnapshotID: new(int64(1)), AddedFileCount: new(int32(1)), ExistingFileCount: new(int32), DeletedFileCount: new(int32),
			AddedRowCount: new(int64), ExistingRowCount: new(int64), DeletedRowCount: new(int64),
		}}))
		if files, err := listCurrentFiles(t.Context(), Open(m.memoryStorage, "/t")); len(files) != 1 || files[0].Path != "/t/data/a.parquet" {
			t.Errorf("%s: got %v and %v", place, files, err)
		}
	}
}

func TestRelativeLocation_SharesBaseWithFilePaths(t *testing.T) {
	r := manifestReader{tableMetadata: &tableMetadata{Location: "t", tableFolder: "/lake/t"}}
	_, err := r.resolvePath("other/a.parquet")
	wantError(t, err, `"/lake/other/a.parquet", which is outside`)
}

func TestVersionHint_ExcessiveLagGivesLimitError(t *testing.T) {
	m := newTableBuilder()
	table := m.open()
	for version := range maxVersionHintLag + 1 {
		m.memoryStorage[fmt.Sprintf("/t/metadata/v%d.metadata.json", version+2)] = nil
	}
	_, err := listCurrentFiles(t.Context(), table)
	wantError(t, err, "exceeds a limit of Millrace: it is more than 1000 versions behind")
	err = decodeWithRecover("f", func() error { return fmt.Errorf("a block: %w", lake.LimitError("it is large")) })
	wantError(t, err, "f, a file of an Iceberg table, exceeds a limit of Millrace: it is large")
}

func TestCatalog_SendsCredentialsOnlyToOwnEndpoint(t *testing.T) {
	other := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { t.Errorf("another server got %s", r.URL) }))
	defer other.Close()
	// The first name in a request's path says how the catalog behaves.
	catalog := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		behavior, path, _ := strings.Cut(r.URL.Path[1:], "/")
		w.Header().Set("Content-Type", "application/json")
		switch isToken := path == "v1/oauth/tokens"; {
		case isToken && behavior == "moved":
			http.Redirect(w, r, other.URL, http.StatusTemporaryRedirect)
		case isToken && behavior == "none":
			http.NotFound(w, r)
		case isToken && behavior == "empty":
			fmt.Fprint(w, `{"hunter2":1}`)
		case isToken && r.PostFormValue("client_id")+" "+r.PostFormValue("client_secret")+" "+r.PostFormValue("scope") != "me hunter2:+ catalog":
			http.Error(w, "error=hunter2%3A%2B&error_description=hunter2", http.StatusUnauthorized)
		case isToken:
			fmt.Fprint(w, `{"access_token":"hunter2-token","expires_in":3600}`)
		case r.Header.Get("Authorization") != "Bearer hunter2-token" || behavior == "denied":
			http.Error(w, `{"error":{"message":"not hunter2-token, of hunter2:+"}}`, http.StatusUnauthorized)
		case path == "v1/config":
			fmt.Fprintf(w, `{"overrides":{"oauth2-server-uri":%q,"uri":%[1]q}}`, other.URL)
		default:
			fmt.Fprint(w, `{"metadata":{"format-version":1,"location":"relative"}}`)
		}
	}))
	defer catalog.Close()
	address := catalog.Listener.Addr().String()
	t.Setenv("CLIENT", "me:hunter2:+")
	rulesFor := func(path string) *netpolicy.Rules {
		endpoint := address + "?token_url=" + catalog.URL + "/" + path + "/v1/oauth/tokens"
		return must.Get(netpolicy.ParseRules([]string{address + "=CLIENT", endpoint, "far:80=CLIENT", "*"}))
	}
	for _, rules := range []*netpolicy.Rules{rulesFor("moved"), must.Get(netpolicy.ParseRules([]string{address + "=CLIENT"}))} {
		_, err := loadCatalogSnapshot(t, rules, "iceberg://"+address+"/db/t?path=good")
		wantError(t, err, "its operator can allow that")
	}
	for url, want := range map[string]string{
		address + "/db/t?path=good":                              "its files at relative",
		address + "/db/t?path=good&scope=other":                  `the scope "other": ` + address + " answers 401",
		address + "/db/t?path=moved":                             "redirects are not followed",
		address + "/db/t?path=none":                              "only to this server's own token endpoint",
		address + "/db/t?path=empty":                             "answers without a token",
		address + "/db/t?path=denied":                            "ID:SECRET; a worker takes it from --allow-connect " + address + "=VARIABLE",
		address + "/db/t?path=good&token_url=" + other.URL:       "unknown parameter",
		address + "/db/t?path=none/@" + other.URL[len("http:"):]: "answers 401",
		"far/db/t?tls=false":                                     "only with TLS",
	} {
		_, path, _ := strings.Cut(url, "path=")
		path, _, _ = strings.Cut(path, "&")
		_, err := loadCatalogSnapshot(t, rulesFor(path), "iceberg://"+url)
		if wantError(t, err, want); strings.Contains(fmt.Sprint(err), "hunter2") {
			t.Errorf("the error %v has a secret", err)
		}
	}
}
