package lakehouse

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/source"
)

// The table's log names one file, in another folder. A worker lists it, and takes a split of it, only if the job names
// that folder and the data roots have it.
func TestSource_ReadsOnlyAllowedExtraFolders(t *testing.T) {
	dir := t.TempDir()
	file := dir + "/a&b/k=1/f.parquet"
	log := `{"protocol":{"minReaderVersion":1,"minWriterVersion":2}}
{"metaData":{"id":"x","format":{"provider":"parquet"},"schemaString":"{\"type\":\"struct\",\"fields\":[{\"name\":\"n\",\"type\":\"long\"}]}"}}
{"add":{"path":"file://` + file + `","size":1}}`
	if err := os.MkdirAll(dir+"/t/_delta_log", 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(dir+"/t/_delta_log/00000000000000000000.json", []byte(log), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct{ name, root, refusal string }{
		{"t?files=a%26b", ".", ""},
		{"t?files=c&version=0&files=" + dir + "/a%26b/", ".", ""},
		{"t", ".", "name it as 't?files=" + dir + "/a%26b'"},
		{"t?version=0&files=a", ".", "name it as 't?version=0&files=a&files=" + dir + "/a%26b'"},
		{"t?files=a%26b", "t", "this worker serves"},
		{"t?files=", ".", "is not a valid folder"},
		{"t?files=https://host/", ".", "is not a valid folder"},
		{"t?files=s3://b/../c", ".", "is not a valid folder"},
		{"t?branch=main", ".", "has no branches or tags"},
		{"t?tag=", ".", "write its name"},
	} {
		allowed, err := dataroots.Open([]string{filepath.Join(dir, c.root)})
		if err != nil {
			t.Fatal(err)
		}
		defer allowed.Close()
		env, src := connector.Env{Roots: allowed}, &pb.Source{Folder: dir, Files: []string{c.name}}
		listed, err := env.ListFragments(t.Context(), src, "UTC")
		isListed := len(listed) == 1 && listed[0].GetName() == file
		if c.refusal == "" && !isListed || !strings.Contains(fmt.Sprint(err), c.refusal) {
			t.Errorf("%s in %s: got %v and %v, want the refusal %q", c.name, c.root, listed, err, c.refusal)
		}
		scope, _ := source.NewPathScope(src)
		_ = env.AddTableToScope(t.Context(), scope) // after an error, the scope must stay narrow
		isForged := scope.Contains(dir+"/a&b2/f.parquet") || scope.Contains(dir+"/a&b/../f.parquet")
		if scope.Contains(file) != (c.refusal == "") || isForged {
			t.Errorf("%s in %s: the scope is wrong", c.name, c.root)
		}
	}
}
