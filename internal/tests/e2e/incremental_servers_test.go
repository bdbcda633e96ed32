//go:build unix

package e2e

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/millrace/millrace/internal/tests/storetest"
	"github.com/millrace/millrace/internal/tests/testservers"
)

func TestExample_BackupRestoresFromBucket(t *testing.T) {
	needTool(t, "gzip", "gzip")
	w, b := newParallelEnv(t, nil), storetest.NewBucket(t, "s3")
	var packed bytes.Buffer
	noise, packer := make([]byte, 300_000), gzip.NewWriter(&packed)
	_, _ = rand.NewChaCha8([32]byte{}).Read(noise)
	_, _ = packer.Write(noise)
	packer.Close()
	files := map[string]string{
		".hidden": "h", ".git/_refs/.deep": "d", "_SUCCESS": "", "empty": "", "noise.bin": string(noise), "a": "no newline",
		"a.gz": packed.String(), "false.gz": "text", "t.parquet": "PAR1\x00\x00PAR1", "t.arrow": "ARROW1\x00\x00", "a.zip": "PK\x03\x04\x00",
		"bom.csv": "\xef\xbb\xbfa,b\r\n", "utf16.txt": "\xff\xfea\x00", "t/_delta_log/00000000000000000000.json": "{}", "t/p.parquet": "PAR1",
		"k=v/-a b+%20?*[x]{name}'\"$ä\\.": "odd", "line\nbreak\n": "\n\n",
	}
	for name, text := range files {
		w.write("home/"+name, text)
	}
	w.extraEnv = append(b.Env(), "PATH="+filepath.Dir(millraceBinary)+":"+os.Getenv("PATH"))
	script := func(name string, args ...string) runResult {
		w.binary, _ = filepath.Abs("../../../examples/backup/" + name)
		return w.run(args...)
	}
	w.wantSuccess(script("backup", "home", b.URL("ada")), "", "wrote 17 files")
	for _, name := range []string{".git/_refs/.deep", ".git/_refs/new"} {
		files[name] = "later"
		w.write("home/"+name, "later")
	}
	w.wantSuccess(script("backup", "home", b.URL("ada")), "", "wrote 2 files")
	w.wantSuccess(script("restore", b.URL("ada"), "restored"), "")
	if got := w.readTree("restored"); !maps.Equal(got, files) {
		t.Errorf("restored:\n%.40q\nwant:\n%.40q", got, files)
	}
	const key = "ada/data/files/noise.bin.gz"
	b.Put(key, strings.Replace(b.Get(key), string(noise[999:1005]), "damage", 1))
	w.wantFailure(script("restore", b.URL("ada"), "again", "--retries", "0"), "noise.bin.gz")
}

// The new version of the object has the same size, and usually the same modification time in whole seconds. It
// must still be noticed.
func TestBucket_StoredRunDetectsNewObjectVersion(t *testing.T) {
	w, b := newParallelEnv(t, nil), storetest.NewBucket(t, "gs")
	w.extraEnv = b.Env()
	b.PutAll(map[string]string{"in/1.txt": "a\n", "in/2.txt": "b\n"})
	// The batches are lines, because a retry would accept a repaired file that is a whole run.
	stored := []string{"run", "--store", "progress", "--key", "k", "--slots", "1", "--retries", "0", "--batch", "1", "--command", "grep a", b.URL("in"), "-o", "out/"}
	w.wantFailure(w.run(stored...))
	w.wantSuccess(w.run(incrementalStdoutArgs("--command", "cat", b.URL("in"), b.URL("later/*"))...), "a\nb\n")
	b.Put("in/2.txt", "a\n")
	w.wantFailure(w.run(stored...), "the input has changed")
	w.wantExit(w.run(incrementalStdoutArgs("--command", "cat", b.URL("in"))...), 1, "", "left out 1 file")
}

func TestPostgres_IncrementalRunsWriteEachRowOnce(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, map[string]string{"in/1.csv": "x\n1\n"})
	server := startServerForTest(t, testservers.StartPostgres)
	url := "postgres://postgres@" + server.Address + "/postgres"
	db, err := pgx.Connect(t.Context(), url)
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close(t.Context())
	run := func(statement string, status int, want string, flags ...string) {
		t.Helper()
		if _, err := db.Exec(t.Context(), statement); err != nil {
			t.Fatal(err)
		}
		w.wantExit(w.run(incrementalArgs(append(flags, "FROM input", "in", "-o", url+"?table=t")...)...), status, "")
		var got string
		if err := db.QueryRow(t.Context(), "SELECT string_agg(x::text, ' ' ORDER BY x) FROM t").Scan(&got); err != nil || got != want {
			t.Errorf("the table has %q, want %q: %v", got, want, err)
		}
	}
	run("", 0, "1")
	w.write("in/2.csv", "x\n2\n")
	run("ALTER TABLE t ADD CONSTRAINT small CHECK (x < 2)", 1, "1") // the constraint makes this run fail in its commit
	w.write("in/3.csv", "x\n3\n")
	run("ALTER TABLE t DROP CONSTRAINT small", 0, "1 2 3")
	w.write("in/1.csv", "x\n10\n")
	run("", 0, "2 3 10", "--overwrite")

	// A retry adds a row for a missing key, but doesn't restore an older version of a row.
	for _, later := range []struct {
		key    string
		status int
	}{{"a", 1}, {"b", 0}} {
		args := []string{"run", "--incremental", "SELECT k, d::INT AS d FROM input JOIN 'd.csv' USING (v)", later.key, "--max-bad=1", "-o", url + "?key=k&table=" + later.key}
		w.write("d.csv", "v,d\nold,x\nnew,2\n")
		w.write(later.key+"/1.csv", "k,v\na,old\nz,new\n")
		w.wantExit(w.run(args...), 0, "", "sent to the dead letters")
		w.write(later.key+"/2.csv", "k,v\n"+later.key+",new\n")
		w.wantExit(w.run(args...), 0, "")
		_, id, _ := strings.Cut(w.run(args...).stderr, "millrace retry ")
		w.write("d.csv", "v,d\nold,1\nnew,2\n")
		if got := w.run("retry", strings.Fields(id)[0]); got.status != later.status {
			t.Errorf("after a later run with the key %s: %+v", later.key, got)
		}
	}

	// A stream that is killed continues from its bookmark, just like an incremental job.
	c := &cluster{testEnv: w}
	for i, stop := range []syscall.Signal{syscall.SIGKILL, syscall.SIGKILL, syscall.SIGINT} {
		w.write(fmt.Sprint("log/", i, ".csv"), fmt.Sprint("x\n", i, "\n"))
		p := c.spawn(millraceBinary, "run", "--follow", "FROM input", "log", "-o", url+"?table=followed")
		var rows, last int
		c.eventually("the table has the new row", func() bool {
			return db.QueryRow(t.Context(), "SELECT count(*), max(x) FROM followed").Scan(&rows, &last) == nil && last == i
		})
		w.signal(p.cmd, stop)
		if c.eventually("the stream has stopped", p.HasExited); rows != i+1 {
			t.Errorf("after %d runs, the table has %d rows", i+1, rows)
		}
	}
}
