//go:build linux && cgo

package tables

import (
	"encoding/binary"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/sshhosts"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// runShellScript runs a script in the user's folder.
func (u *testUser) runShellScript(script string) {
	u.Helper()
	u.mustRun(u.programCommand("sh", "-ec", script))
}

// requireTool skips the test if the given command fails, which means that the tool is missing. In CI, it fails the
// test instead.
func (u *testUser) requireTool(name string, args ...string) {
	u.Helper()
	if err := u.programCommand(name, args...).Run(); err != nil && os.Getenv("CI") == "" {
		u.Skip("SKIPPED: ", name, args, ": ", err)
	} else {
		must.OK(u, err)
	}
}

// expectStdout runs Millrace, and checks that it prints the text in want.
func (u *testUser) expectStdout(want string, args ...string) {
	u.Helper()
	if got := u.runMillrace(args...); got != want {
		u.Errorf("%q printed\n%.1000s\nwant\n%.1000s", args, got, want)
	}
}

// createExportArchives creates a folder named export, and packs it into archives of several formats. They cover long
// and non-ASCII names, ZIP64, and the metadata files that macOS adds.
func createExportArchives(u *testUser) {
	u.requireTool("zip", "-v")
	u.writeFile("export/a.csv", "id,name\n1,Ann\n2,\"B\no\"\n")
	u.runShellScript(`cd export; long=$(printf %0120d 0); mkdir -p y=1 y=2 $long
		(echo id,name; seq 3 20000 | sed 's/$/,x/') >b.csv; printf 'id,name\n0,ü\n' | gzip >$long/ü.csv.gz`)
	u.runMillrace("run", "FROM 'export/b.csv'", "-o", "export/y=1/p.parquet", "--row-group-size", "4096")
	u.runShellScript(`cd export; cp y=1/p.parquet y=2/
		zip -qr ../deflated.zip .; zip -qr -0 -fz ../stored.zip .; tar -cf - . | tee ../gnu.tar | xz -0 >../gnu.tar.xz
		mkdir __MACOSX; printf '\0\5\26\7' | tee ._a.csv __MACOSX/._b.csv >.DS_Store
		zip -qr - . | cat >../mac.zip; tar --format=pax -czf ../mac.tar.gz .`)
}

const (
	exportCSVQuery     = `SELECT parse_filename(filename) AS f, count(*), sum(id), max(name) FROM '%s/**/*.csv*' GROUP BY f ORDER BY f`
	exportParquetQuery = `SELECT y, count(*), sum(id) FROM '%[1]s/*/*.parquet' JOIN '%[1]s/b.csv' USING (id) WHERE id > 5000 GROUP BY y ORDER BY y`
)

// The error for an archive with files of several formats suggests a command that lists them, and that command works.
func TestArchive_MixedFormatsErrorSuggestsListing(t *testing.T) {
	u := newTestUser(t)
	u.writeFile("NOTES", "About the data\n")
	u.writeFile("a.csv", "id,name\n1,Ann\n")
	u.runShellScript("tar -czf set.tgz NOTES a.csv")
	u.expectFailure(`--format files 'SELECT path, size FROM input' 'set.tgz/'`, "run", "FROM input", "set.tgz")
	u.expectStdout("path,size\nset.tgz/NOTES,15\nset.tgz/a.csv,14\n", "run", "--format", "files",
		"SELECT path, size FROM input", "set.tgz/")
}

// Queries, functions and programs get the same results from an archive's members as from the unpacked files.
func TestArchive_MatchesUnpackedFiles(t *testing.T) {
	u := newTestUser(t)
	createExportArchives(u)
	for _, query := range []string{exportCSVQuery, exportParquetQuery} {
		want := u.runMillrace("run", fmt.Sprintf(query, "export"))
		for _, archive := range []string{"deflated.zip", "stored.zip", "gnu.tar", "mac.zip", "mac.tar.gz"} {
			u.expectStdout(want, "run", "--batch", "1/5", fmt.Sprintf(query, archive))
		}
	}

	u.expectStdout("n\n20000\n", "run", "SELECT count(*) AS n FROM 'gnu.tar.xz/*.csv'")
	u.writeFile("odd.py", "def odd(r):\n    assert r['id'] != 2\n    return {'id': r['id']} if r['id'] % 19999 == 0 else None\n")
	u.expectStdout("id\n19999\n", "run", "--python", "odd.py:odd", "--retries", "0", "--max-bad", "1", "deflated.zip/*.csv")
	u.expectStdout("1,Ann\n3,x\n", "run", "--command", "sed -n 2p {}", "mac.tar.gz/*.csv")
	u.expectStdout("path\nmac.zip/a.csv\n", "run", "--format", "files",
		"SELECT path FROM input WHERE size < 30 AND content::TEXT LIKE '%Ann%'", "mac.zip/")

	u.runShellScript(`cd export; zip -q ../only.zip *.csv; truncate -s 1M hole; tar -Scf ../sparse.tar hole`)
	u.expectStdout("n\n20000\n", "run", "SELECT count(*) AS n FROM 'only.zip'")
	u.expectStdout("path\nonly.zip\n", "run", "--format", "files", "SELECT path FROM input", "only.zip")
	u.expectStdout("only.zip\n", "run", "--command", "echo {}", "only.zip")
	u.expectFailure("sparse file", "run", "FROM 'sparse.tar'")
	u.expectFailure("--follow can't read the members", "run", "FROM input", "only.zip/a.csv", "--follow")
}

// A changed byte in an uncompressed member fails the checksum, even if the member is split into batches.
func TestArchive_DetectsCorruptStoredMember(t *testing.T) {
	u := newTestUser(t)
	u.requireTool("zip", "-v")
	u.runShellScript("(echo id; seq 100000 199999) >a.csv; zip -q0 good.zip a.csv; LC_ALL=C sed s/^150000$/950000/ good.zip >bad.zip")
	u.expectFailure("wrong checksum", "run", "--batch", "1/4", "SELECT sum(id) FROM 'bad.zip'")
}

// A job downloads only the member that it reads, and not the 6 MB of other members around it.
func TestArchive_FetchesOnlyOneZipMemberFromBucket(t *testing.T) {
	u := newTestUser(t)
	u.requireTool("zip", "-v")
	noise := make([]byte, 3<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(noise)
	u.writeFile("noise", string(noise))
	u.runShellScript("cp noise later; (echo id; seq 100000) >a.csv; zip -q -n noise:later large.zip noise a.csv later")

	b := storetest.NewBucket(t, "s3")
	b.PutFile("large.zip", u.path("large.zip"))
	b.ResetRequests()
	u.extraEnv = append(u.extraEnv, b.Env()...)

	u.expectStdout("n\n5000050000\n", "run", "SELECT sum(id) AS n FROM input", b.URL("*.zip/a.csv"))
	if b.BytesRead() > 1<<20 {
		t.Errorf("the job has fetched %d bytes for a member of 200 kB", b.BytesRead())
	}
}

func TestArchive_ReadsOnCluster(t *testing.T) {
	u := newTestUser(t)
	u.writeFile("a.csv", "id\n1\n2\n")
	u.runShellScript("mkdir data; tar -czf data/x.tgz a.csv; echo 4 >>a.csv; tar -czf own.tgz a.csv")

	printed := u.startServer("coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--store", u.TempDir()).StartupValues
	u.extraEnv = append(u.extraEnv, "MILLRACE_SERVER="+printed["listen"])
	u.startServer("worker", "--join", printed["gossip"], "--data-root", u.path("data"))

	const sum = "SELECT sum(id) AS n FROM input"
	u.expectStdout("n\n3\n", "submit", "--wait", sum+" JOIN 'data/x.tgz/' USING (id)", "data/*.tgz/a.csv")
	u.expectStdout("n\n7\n", "submit", "--wait", "--upload", sum+" JOIN 'own.tgz' USING (id)", "own.tgz/*.csv")
	u.expectFailure("--data-root", "submit", "--wait", "--retries", "0", sum, "own.tgz/a.csv")
}

func TestInput_ReadsAvroAndXZFromBucketOnCluster(t *testing.T) {
	u := newTestUser(t)
	u.requireTool("xz", "-V")
	const marker = "0123456789abcdef"
	const schema = `{"type":"record","name":"r","fields":[{"name":"id","type":"long"}]}`
	// Write an Avro file by hand. Its only block has the records 1 and 2, in two bytes. Avro's zigzag encoding
	// doubles each number.
	u.writeFile("data/a.avro", "Obj\x01\x02\x16avro.schema"+string(binary.AppendVarint(nil,
		int64(len(schema))))+schema+"\x00"+marker+"\x04\x04\x02\x04"+marker)
	u.runShellScript(`printf 'id\n2\n3\n' | xz -0 >data/b.csv.xz`)
	b := storetest.NewBucket(t, "s3")
	b.PutFile("a.avro", u.path("data/a.avro"))
	b.PutFile("b.csv.xz", u.path("data/b.csv.xz"))
	u.extraEnv = append(u.extraEnv, b.Env()...)

	printed := u.startServer("coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--store", u.TempDir()).StartupValues
	u.extraEnv = append(u.extraEnv, "MILLRACE_SERVER="+printed["listen"])
	u.startServer("worker", "--join", printed["gossip"], "--data-root", u.path("data"), "--data-root", b.URL(""))

	const join = "SELECT id FROM input JOIN '%s' USING (id)"
	u.expectStdout("id\n2\n", "submit", "--wait", fmt.Sprintf(join, "data/b.csv.xz"), b.URL("*.avro"))
	u.expectStdout("id\n2\n", "submit", "--wait", fmt.Sprintf(join, "data/a.avro"), b.URL("*.xz"))
	u.expectStdout("id\n2\n", "submit", "--wait", "--upload", fmt.Sprintf(join, "data/b.csv.xz"), "data/a.avro")
}

var runArchivesOverSSH = flag.Bool("archives-over-ssh", false, "also read archives on a host that doesn't see them")

func TestArchive_ReadsOverSSH(t *testing.T) {
	if !*runArchivesOverSSH {
		t.Skip("needs -archives-over-ssh")
	}
	u := newTestUser(t)
	createExportArchives(u)

	hosts := sshhosts.Start(t)
	self := harness.TestBinaryPath()
	home := hosts.HomeDir("head")
	u.mustRun(u.programCommand("cp", self, "mac.zip", "mac.tar.gz", home))
	u.mustRun(u.programCommand("chmod", "a+rX", filepath.Join(home, "mac.zip"), filepath.Join(home, "mac.tar.gz"),
		filepath.Join(home, filepath.Base(self))))
	hosts.WriteExecutable("head", "tmp/empty", "")

	query := strings.Replace(fmt.Sprintf(exportParquetQuery, "mac.zip"), "mac.zip", "mac.tar.gz", 1)
	got := u.mustRun(hosts.Command("head", "TMPDIR=/home/try/tmp", "/home/try/"+filepath.Base(self), "run", "--ssh", "1/node1", query))
	u.expectStdout(got.stdout, "run", fmt.Sprintf(exportParquetQuery, "export"))
}

// Millrace reads the shards that the webdataset package writes, and rejects rows that can't form a sample.
func TestArchive_InteroperatesWithWebDataset(t *testing.T) {
	u := newTestUser(t)
	u.requireTool("python3", "-c", "import webdataset, PIL")
	self := harness.TestBinaryPath()
	sources, err := filepath.Abs("../../../python/src")
	must.OK(u, err)
	script, err := filepath.Abs("testdata/shards.py")
	must.OK(u, err)
	u.extraEnv = append(u.extraEnv, "MILLRACE_PROGRAM="+self, "PYTHONPATH="+sources)
	u.mustRun(u.programCommand("python3", script))

	u.runShellScript("mkdir unpacked; for shard in shards/*; do tar -xf $shard -C unpacked; done")
	want := u.runMillrace("run", "--format", "files",
		"SELECT path[10:-5] AS key, size FROM input WHERE key != 'k/7' ORDER BY key", "unpacked/**/*.png")
	u.writeFile("model.py", `
class Classify:
    def __call__(self, sample):
        assert sample["cls"] != 7
        return {"key": sample["__key__"], "size": len(sample["png"])}
`)
	job := []string{"run", "--format", "webdataset", "--python", "model.py:Classify", "--retries", "0", "--max-bad", "1"}
	u.expectStdout(want, append(job, "--sql", "FROM input ORDER BY key", "shards/*")...)
	u.runMillrace(append(job, "shards/00.tar", "-o", "few/")...)
	u.expectStdout("key\nk/0\nk/1\n", "run", "SELECT key FROM 'few/*.parquet' ORDER BY key")

	for text, query := range map[string]string{
		"needs the column __key__": "SELECT 1 AS cls", "without a dot": "SELECT 'a.b' AS __key__, 1 AS cls",
		"two samples": "SELECT 'a' AS __key__, 1 AS cls FROM range(2)", "only NULL": "SELECT 'a' AS __key__, NULL AS cls",
		"for metadata": "SELECT '__a__/b' AS __key__, 1 AS cls",
	} {
		u.expectFailure(text, "run", query, "--output-format", "webdataset")
	}
	u.expectFailure("use --incremental", "run", "--format", "webdataset", "--follow", "FROM input", "shards/00.tar")
}

// An incremental job reads each new archive once, and refuses an archive that has changed.
func TestArchive_IncrementalReadsEachOnce(t *testing.T) {
	s := snapshotFixture{testUser: newTestUser(t)}
	deliver := func(name string, id int) {
		s.writeFile("a.csv", fmt.Sprintf("id\n%d\n", id))
		s.writeFile("README.txt", "about\n")
		must.OK(s, os.MkdirAll(s.path("drops"), 0o755))
		s.runPython("import sys, zipfile\nwith zipfile.ZipFile(sys.argv[1] + '.zip', 'w') as z: z.write('a.csv'); z.write('README.txt')", "drops/"+name)
		s.mustRun(s.programCommand("tar", "czf", "drops/"+name+".tar.gz", "a.csv"))
	}

	jobs := map[string][]string{
		"named/": {"FROM input", "drops/*.zip/*.csv"}, "queried/": {"FROM 'drops/*.zip/a.csv'"}, "all/": {"FROM input", "drops/*.tar.gz"},
	}
	run := func(output string) []string {
		return append([]string{"run", "--incremental", "-o", output}, jobs[output]...)
	}

	for i, want := range []string{"0", "0 1"} {
		deliver(fmt.Sprint(i), i)
		for output := range jobs {
			s.runMillrace(run(output)...)
			s.runMillrace(run(output)...)
			s.expectColumnValues(want, "run", "FROM input", output)
		}
	}

	s.expectColumnValues("0 1", "run", "FROM input", "drops/{0..1}.tar.gz")
	s.expectFailure("members has changed", "run", "--incremental", "-o", "named/", "FROM input", "drops/*.zip/*.txt")
	s.expectFailure("can't read the members", "run", "--incremental", "-o", "each/", "--output-name", "{dir}/{stem}",
		"--command", "cat", "drops/*.zip/*.csv")
	deliver("0", 22)
	s.expectFailure("has changed", run("named/")...)
	s.expectColumnValues("0 1", "run", "FROM input", "named")
}
