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

// shell runs a script in the user's folder.
func (u *user) shell(script string) {
	u.Helper()
	u.succeed(u.program("sh", "-ec", script))
}

// needsTool skips the test if the given command fails, which means that the tool is missing. In CI, it fails the
// test instead.
func (u *user) needsTool(name string, args ...string) {
	u.Helper()
	if err := u.program(name, args...).Run(); err != nil && os.Getenv("CI") == "" {
		u.Skip("SKIPPED: ", name, args, ": ", err)
	} else {
		must.OK(u, err)
	}
}

// prints runs Millrace, and checks that it prints the text in want.
func (u *user) prints(want string, args ...string) {
	u.Helper()
	if got := u.millrace(args...); got != want {
		u.Errorf("%q printed\n%.1000s\nwant\n%.1000s", args, got, want)
	}
}

// packExport creates a folder named export, and packs it into archives of several formats.
func packExport(u *user) {
	u.needsTool("zip", "-v")
	u.write("export/a.csv", "id,name\n1,Ann\n2,\"B\no\"\n")
	u.shell(`cd export; long=$(printf %0120d 0); mkdir -p y=1 y=2 $long
		(echo id,name; seq 3 20000 | sed 's/$/,x/') >b.csv; printf 'id,name\n0,ü\n' | gzip >$long/ü.csv.gz`)
	u.millrace("run", "FROM 'export/b.csv'", "-o", "export/y=1/p.parquet", "--row-group-size", "4096")
	u.shell(`cd export; cp y=1/p.parquet y=2/
		zip -qr ../deflated.zip .; zip -qr -0 -fz ../stored.zip .; tar -cf - . | tee ../gnu.tar | xz -0 >../gnu.tar.xz
		mkdir __MACOSX; printf '\0\5\26\7' | tee ._a.csv __MACOSX/._b.csv >.DS_Store
		zip -qr - . | cat >../mac.zip; tar --format=pax -czf ../mac.tar.gz .`)
}

const (
	exportText    = `SELECT parse_filename(filename) AS f, count(*), sum(id), max(name) FROM '%s/**/*.csv*' GROUP BY f ORDER BY f`
	exportParquet = `SELECT y, count(*), sum(id) FROM '%[1]s/*/*.parquet' JOIN '%[1]s/b.csv' USING (id) WHERE id > 5000 GROUP BY y ORDER BY y`
)

func TestAnArchiveOfSeveralFormatsSaysHowToListIt(t *testing.T) {
	u := newUser(t)
	u.write("NOTES", "About the data\n")
	u.write("a.csv", "id,name\n1,Ann\n")
	u.shell("tar -czf set.tgz NOTES a.csv")
	u.refused(`--format files 'SELECT path, size FROM input' 'set.tgz/'`, "run", "FROM input", "set.tgz")
	u.prints("path,size\nset.tgz/NOTES,15\nset.tgz/a.csv,14\n", "run", "--format", "files", "SELECT path, size FROM input", "set.tgz/")
}

func TestArchivesGiveTheAnswersOfTheirFiles(t *testing.T) {
	u := newUser(t)
	packExport(u)
	for _, query := range []string{exportText, exportParquet} {
		want := u.millrace("run", fmt.Sprintf(query, "export"))
		for _, archive := range []string{"deflated.zip", "stored.zip", "gnu.tar", "mac.zip", "mac.tar.gz"} {
			u.prints(want, "run", "--batch", "1/5", fmt.Sprintf(query, archive))
		}
	}
	u.prints("n\n20000\n", "run", "SELECT count(*) AS n FROM 'gnu.tar.xz/*.csv'")
	u.write("odd.py", "def odd(r):\n    assert r['id'] != 2\n    return {'id': r['id']} if r['id'] % 19999 == 0 else None\n")
	u.prints("id\n19999\n", "run", "--python", "odd.py:odd", "--retries", "0", "--max-bad", "1", "deflated.zip/*.csv")
	u.prints("1,Ann\n3,x\n", "run", "--command", "sed -n 2p {}", "mac.tar.gz/*.csv")
	u.prints("path\nmac.zip/a.csv\n", "run", "--format", "files", "SELECT path FROM input WHERE size < 30 AND content::TEXT LIKE '%Ann%'", "mac.zip/")

	u.shell(`cd export; zip -q ../only.zip *.csv; truncate -s 1M hole; tar -Scf ../sparse.tar hole`)
	u.prints("n\n20000\n", "run", "SELECT count(*) AS n FROM 'only.zip'")
	u.prints("path\nonly.zip\n", "run", "--format", "files", "SELECT path FROM input", "only.zip")
	u.prints("only.zip\n", "run", "--command", "echo {}", "only.zip")
	u.refused("sparse file", "run", "FROM 'sparse.tar'")
	u.refused("--follow can't read the members", "run", "FROM input", "only.zip/a.csv", "--follow")
}

func TestDamageInAStoredMemberIsNoticed(t *testing.T) {
	u := newUser(t)
	u.needsTool("zip", "-v")
	u.shell("(echo id; seq 100000 199999) >a.csv; zip -q0 good.zip a.csv; LC_ALL=C sed s/^150000$/950000/ good.zip >bad.zip")
	u.refused("wrong checksum", "run", "--batch", "1/4", "SELECT sum(id) FROM 'bad.zip'")
}

func TestOneMemberOfAZipInABucket(t *testing.T) {
	u := newUser(t)
	u.needsTool("zip", "-v")
	noise := make([]byte, 3<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(noise)
	u.write("noise", string(noise))
	u.shell("cp noise later; (echo id; seq 100000) >a.csv; zip -q -n noise:later large.zip noise a.csv later")
	b := storetest.NewBucket(t, "s3")
	b.PutFile("large.zip", u.path("large.zip"))
	b.Reset()
	u.env = append(u.env, b.Env()...)
	u.prints("n\n5000050000\n", "run", "SELECT sum(id) AS n FROM input", b.URL("*.zip/a.csv"))
	if b.Bytes() > 1<<20 {
		t.Errorf("the job has fetched %d bytes for a member of 200 kB", b.Bytes())
	}
}

func TestArchivesOnACluster(t *testing.T) {
	u := newUser(t)
	u.write("a.csv", "id\n1\n2\n")
	u.shell("mkdir data; tar -czf data/x.tgz a.csv; echo 4 >>a.csv; tar -czf own.tgz a.csv")
	printed := u.start("coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--store", u.TempDir()).Printed
	u.env = append(u.env, "MILLRACE_SERVER="+printed["listen"])
	u.start("worker", "--join", printed["gossip"], "--data-root", u.path("data"))
	const sum = "SELECT sum(id) AS n FROM input"
	u.prints("n\n3\n", "submit", "--wait", sum+" JOIN 'data/x.tgz/' USING (id)", "data/*.tgz/a.csv")
	u.prints("n\n7\n", "submit", "--wait", "--upload", sum+" JOIN 'own.tgz' USING (id)", "own.tgz/*.csv")
	u.refused("--data-root", "submit", "--wait", "--retries", "0", sum, "own.tgz/a.csv")
}

func TestAvroAndXZOnAClusterAndInABucket(t *testing.T) {
	u := newUser(t)
	u.needsTool("xz", "-V")
	const marker = "0123456789abcdef"
	const schema = `{"type":"record","name":"r","fields":[{"name":"id","type":"long"}]}`
	// Write an Avro file by hand. Its only block has the records 1 and 2, in two bytes. Avro's zigzag encoding
	// doubles each number.
	u.write("data/a.avro", "Obj\x01\x02\x16avro.schema"+string(binary.AppendVarint(nil, int64(len(schema))))+schema+"\x00"+marker+"\x04\x04\x02\x04"+marker)
	u.shell(`printf 'id\n2\n3\n' | xz -0 >data/b.csv.xz`)
	b := storetest.NewBucket(t, "s3")
	b.PutFile("a.avro", u.path("data/a.avro"))
	b.PutFile("b.csv.xz", u.path("data/b.csv.xz"))
	u.env = append(u.env, b.Env()...)
	printed := u.start("coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--store", u.TempDir()).Printed
	u.env = append(u.env, "MILLRACE_SERVER="+printed["listen"])
	u.start("worker", "--join", printed["gossip"], "--data-root", u.path("data"), "--data-root", b.URL(""))
	const join = "SELECT id FROM input JOIN '%s' USING (id)"
	u.prints("id\n2\n", "submit", "--wait", fmt.Sprintf(join, "data/b.csv.xz"), b.URL("*.avro"))
	u.prints("id\n2\n", "submit", "--wait", fmt.Sprintf(join, "data/a.avro"), b.URL("*.xz"))
	u.prints("id\n2\n", "submit", "--wait", "--upload", fmt.Sprintf(join, "data/b.csv.xz"), "data/a.avro")
}

var archivesOverSSH = flag.Bool("archives-over-ssh", false, "also read archives on a host that doesn't see them")

func TestArchivesOverSSH(t *testing.T) {
	if !*archivesOverSSH {
		t.Skip("needs -archives-over-ssh")
	}
	u := newUser(t)
	packExport(u)
	hosts := sshhosts.Start(t)
	self := harness.Self()
	home := hosts.Home("head")
	u.succeed(u.program("cp", self, "mac.zip", "mac.tar.gz", home))
	u.succeed(u.program("chmod", "a+rX", filepath.Join(home, "mac.zip"), filepath.Join(home, "mac.tar.gz"), filepath.Join(home, filepath.Base(self))))
	hosts.Write("head", "tmp/empty", "")
	query := strings.Replace(fmt.Sprintf(exportParquet, "mac.zip"), "mac.zip", "mac.tar.gz", 1)
	got := u.succeed(hosts.Command("head", "TMPDIR=/home/try/tmp", "/home/try/"+filepath.Base(self), "run", "--ssh", "1/node1", query))
	u.prints(got.out, "run", fmt.Sprintf(exportParquet, "export"))
}

func TestShardsOfTheWebdatasetPackage(t *testing.T) {
	u := newUser(t)
	u.needsTool("python3", "-c", "import webdataset, PIL")
	self := harness.Self()
	sources, err := filepath.Abs("../../../python/src")
	must.OK(u, err)
	script, err := filepath.Abs("testdata/shards.py")
	must.OK(u, err)
	u.env = append(u.env, "MILLRACE_PROGRAM="+self, "PYTHONPATH="+sources)
	u.succeed(u.program("python3", script))

	u.shell("mkdir unpacked; for shard in shards/*; do tar -xf $shard -C unpacked; done")
	want := u.millrace("run", "--format", "files", "SELECT path[10:-5] AS key, size FROM input WHERE key != 'k/7' ORDER BY key", "unpacked/**/*.png")
	u.write("model.py", `
class Classify:
    def __call__(self, sample):
        assert sample["cls"] != 7
        return {"key": sample["__key__"], "size": len(sample["png"])}
`)
	job := []string{"run", "--format", "webdataset", "--python", "model.py:Classify", "--retries", "0", "--max-bad", "1"}
	u.prints(want, append(job, "--sql", "FROM input ORDER BY key", "shards/*")...)
	u.millrace(append(job, "shards/00.tar", "-o", "few/")...)
	u.prints("key\nk/0\nk/1\n", "run", "SELECT key FROM 'few/*.parquet' ORDER BY key")

	for text, query := range map[string]string{
		"needs the column __key__": "SELECT 1 AS cls", "without a dot": "SELECT 'a.b' AS __key__, 1 AS cls",
		"two samples": "SELECT 'a' AS __key__, 1 AS cls FROM range(2)", "only NULL": "SELECT 'a' AS __key__, NULL AS cls",
		"for metadata": "SELECT '__a__/b' AS __key__, 1 AS cls",
	} {
		u.refused(text, "run", query, "--output-format", "webdataset")
	}
	u.refused("use --incremental", "run", "--format", "webdataset", "--follow", "FROM input", "shards/00.tar")
}

func TestNewArchivesAreReadOnce(t *testing.T) {
	s := shop{user: newUser(t)}
	deliver := func(name string, id int) {
		s.write("a.csv", fmt.Sprintf("id\n%d\n", id))
		s.write("README.txt", "about\n")
		must.OK(s, os.MkdirAll(s.path("drops"), 0o755))
		s.python("import sys, zipfile\nwith zipfile.ZipFile(sys.argv[1] + '.zip', 'w') as z: z.write('a.csv'); z.write('README.txt')", "drops/"+name)
		s.succeed(s.program("tar", "czf", "drops/"+name+".tar.gz", "a.csv"))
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
			s.millrace(run(output)...)
			s.millrace(run(output)...)
			s.gives(want, "run", "FROM input", output)
		}
	}
	s.gives("0 1", "run", "FROM input", "drops/{0..1}.tar.gz")
	s.refused("members has changed", "run", "--incremental", "-o", "named/", "FROM input", "drops/*.zip/*.txt")
	s.refused("can't read the members", "run", "--incremental", "-o", "each/", "--output-name", "{dir}/{stem}", "--command", "cat", "drops/*.zip/*.csv")
	deliver("0", 22)
	s.refused("has changed", run("named/")...)
	s.gives("0 1", "run", "FROM input", "named")
}
