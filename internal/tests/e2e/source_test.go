//go:build unix

package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestSource_MissingInputIsExplained(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": "a\n", "hidden/.x": "", "[": "bracket\n"})
	if err := os.Mkdir(w.path("empty"), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink("nothing", w.path("dangling")); err != nil {
		t.Fatal(err)
	}
	for entry, said := range map[string]string{
		"*.csv":          "*.csv: no file matches",
		"no/**/*.csv":    "no/**/*.csv: no file matches",
		"gone.txt":       "gone.txt: no such file or folder",
		"a.txt/b":        "a.txt/b: no such file or folder",
		"empty":          "empty: the folder holds no files",
		"hidden":         "hidden: the folder holds no files (hidden ones",
		"dangling":       "dangling: is a broken link",
		"{a":             "{a: no such file, and not a pattern",
		"/dev/null":      "/dev/null: is neither a file nor a folder",
		"x\xff":          "not valid UTF-8",
		"nl\nx":          "no such file",
		"a.txt\x01.csv*": "no file matches",
	} {
		got := w.run("run", "--command", "cat", "a.txt", entry)
		status := 1
		if entry == "x\xff" {
			status = 2
		}
		w.wantExit(got, status, "", said)
	}
	w.wantSuccess(w.run("run", "-q", "--command", "cat", "["), "bracket\n")
}

func TestSource_UnreadableInputIsExplained(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"open/a.txt": "a\n", "closed/b.txt": "b\n", "c.txt": "c\n"})
	if err := os.Chmod(w.path("closed"), 0); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(w.path("c.txt"), 0); err != nil {
		t.Fatal(err)
	}
	defer os.Chmod(w.path("closed"), 0o755)
	run := func(entry string) runResult {
		cmd := w.command("run", "--command", "cat", entry)
		if os.Geteuid() == 0 {
			w.dropToNobody(cmd)
		}
		return w.runCommand(cmd)
	}
	w.wantFailure(run("closed"), "closed: can't be read: permission denied")
	w.wantFailure(run("**/*.txt"), "closed: can't be read: permission denied")
	w.wantFailure(run("."), "closed: can't be read: permission denied")
	w.wantFailure(run("c.txt"), "c.txt: can't be read: permission denied")
	w.wantSuccess(run("open"), "a\n")
}

// dropToNobody makes a command run as the user "nobody" if the test runs as root, because root ignores file
// permissions.
func (w *testEnv) dropToNobody(cmd *exec.Cmd) {
	const nobody = 65534
	for dir := w.dir; len(dir) > len(os.TempDir()); dir = filepath.Dir(dir) {
		if err := os.Chmod(dir, 0o755); err != nil {
			w.Fatal(err)
		}
	}
	if err := os.Chmod(w.folders.Temp, 0o777); err != nil {
		w.Fatal(err)
	}
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: nobody, Gid: nobody, NoSetGroups: true}}
}

func TestSource_HandlesEmptyFilesBOMsAndLineEndings(t *testing.T) {
	t.Parallel()
	needSQL(t)
	const mark = "\xef\xbb\xbf"
	for name, c := range map[string]struct{ file, text, want string }{
		"empty CSV":            {"a.csv", "", ""},
		"empty lines":          {"a.txt", "", "line\n"},
		"empty JSON":           {"a.jsonl", "", ""},
		"header only":          {"a.csv", "k,v\n", "k,v\n"},
		"header without end":   {"a.csv", "k,v", "k,v\n"},
		"CSV without last end": {"a.csv", "k,v\nx,1\ny,2", "k,v\nx,1\ny,2\n"},
		"CSV with CRLF":        {"a.csv", "k,v\r\nx,1\r\ny,2\r\n", "k,v\nx,1\ny,2\n"},
		"CSV with a mark":      {"a.csv", mark + "k,v\nx,1\n", "k,v\nx,1\n"},
		"only a mark":          {"a.csv", mark, ""},
		"CSV quoted newline":   {"a.csv", "k,v\n\"a\nb\",1\n", "k,v\n\"a\nb\",1\n"},
		"lines with CRLF":      {"a.txt", "a\r\nb\r\nc", "line\na\nb\nc\n"},
		"lines with a mark":    {"a.txt", mark + "a\nb\n", "line\na\nb\n"},
		"blank lines":          {"a.txt", "\n\na\n\n", "line\n\"\"\n\"\"\na\n\"\"\n"},
		"JSON with CRLF":       {"a.jsonl", "{\"a\":1}\r\n{\"a\":2}", "a\n1\n2\n"},
		"JSON with a mark":     {"a.jsonl", mark + "{\"a\":1}\n", "a\n1\n"},
		"JSON blank lines":     {"a.jsonl", "{\"a\":1}\n\n\n{\"a\":2}\n\n", "a\n1\n2\n"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newParallelEnv(t, map[string]string{c.file: c.text})
			query := "SELECT * FROM input"
			if c.file == "a.txt" {
				query = "SELECT line FROM input"
			}
			w.wantSuccess(w.run("run", "-q", "--sql", query, c.file), c.want)
		})
	}
}

func TestSource_UTF16EqualsItsUTF8Twin(t *testing.T) {
	needSQL(t)
	w := newQuickEnv(t)
	w.write("in/be.csv", "\xfe\xff\x00k\x00,\x00v\x00\n\x00\xe9\x00,\x001\x00\n")
	w.write("in/le.csv", "\xff\xfek\x00,\x00v\x00\n\x00\xe9\x00,\x001\x00\n\x00")
	w.write("in/twin.csv", "k,v\né,1\n")
	w.write("bare.txt", "k\x00\n\x00")
	w.wantSuccess(w.run("run", "-q", "--sql", "SELECT k, v + 1 AS n FROM input", "in"), "k,n\né,2\né,2\né,2\n")
	w.wantSuccess(w.run("run", "-q", "--each-line", "--command", "echo {k}", "in/le.csv"), "é\n")
	w.wantFailure(w.run("run", "--sql", "SELECT * FROM input", "bare.txt"), "bare.txt", "--encoding")
	w.wantFailure(w.run("run", "--follow", "--dry-run", "--sql", "SELECT * FROM input", "in"), "be.csv", "can't be followed")
}

func TestSource_GoFunctionReceivesUTF16AsUTF8(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": "\xff\xfe\xe9\x00\n\x00b\x00\n\x00"})
	w.binary = functionsBinary
	w.wantSuccess(w.run("run", "-q", "--function", "panics", "a.txt"), "é\nb\n")
}

func TestSource_CommandReceivesUTF16Unchanged(t *testing.T) {
	const text = "\xff\xfek\x00,\x00v\x00\n\x00"
	w := newParallelEnv(t, map[string]string{"a.csv": text})
	w.wantSuccess(w.run("run", "-q", "--command", "cat", "a.csv"), text)
}

func TestSource_UnterminatedLastLinesStaySeparate(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": "1\n2", "b.txt": "3", "c.txt": "4\n"})
	w.wantSuccess(w.run("run", "-q", "--command", "cat", "a.txt", "b.txt", "c.txt"), "1\n2\n3\n4\n")
}

func TestSource_MultilineRecordsStayTogether(t *testing.T) {
	needSQL(t)
	const fasta = ">a\nAC\nGT\n>b\nX\n>c\nA\nC\nG\n"
	w := newParallelEnv(t, map[string]string{"a.fa": fasta, "f.py": "def f(record): return str(record.count('\\n'))\n"})
	run := func(args ...string) []string { return append([]string{"run", "-q", "--record-start", "^>"}, args...) }
	w.wantSuccess(w.run(run("--batch", "2", "--command", "wc -l", "a.fa")...), "5\n4\n")
	w.wantSuccess(w.run(run("--batch", "1/9", "--command", "cat", "a.fa")...), fasta)
	w.wantSuccess(w.run(run("--batch", "1/5", "--sql", "SELECT length(line) AS n FROM input", "a.fa")...), "n\n8\n4\n8\n")
	w.wantSuccess(w.run(run("--follow", "--dry-run", "--sql", "SELECT length(line) AS n FROM input", "a.fa")...), "n\n8\n4\n8\n")
	w.wantSuccess(w.run(run("--python", "f.py:f", "a.fa")...), "line\n2\n1\n3\n")
	w.wantSuccess(w.run(run("--batch", "1/1", "--max-bad", "1", "--shell", "--command", "awk '/X/ { exit 1 } 1'", "a.fa")...), ">a\nAC\nGT\n>c\nA\nC\nG\n")
}

// If a file changes after planning, the change is detected, and the file is not read as if it were unchanged. Only
// uncompressed text may grow.
func TestSource_FileChangedAfterPlanningFailsCommand(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x,1\n", 1000)
	for how, change := range map[string]func(path string) error{
		"grown":     func(path string) error { return appendTo(path, "y,2\n") },
		"truncated": func(path string) error { return os.Truncate(path, 8) },
		"emptied":   func(path string) error { return os.Truncate(path, 0) },
		"deleted":   os.Remove,
		"replaced": func(path string) error {
			if err := os.WriteFile(path+".new", []byte(long), 0o644); err != nil {
				return err
			}
			return os.Rename(path+".new", path)
		},
	} {
		for _, format := range []string{"csv", "csv.gz", "jsonl", "txt"} {
			t.Run(how+" "+format, func(t *testing.T) {
				w := newParallelEnv(t, map[string]string{"a.txt": "first\n"})
				w.write("b."+format, long)
				if format == "csv.gz" {
					w.write("b.csv.gz", gzipped(t, long))
				}
				w.makeFIFO("running")
				w.makeFIFO("go")
				w.write("program", "#!/bin/sh\ncase \"$MILLRACE_FILE\" in *a.txt) echo ready >running; cat go;; esac\ncat >/dev/null\n")
				cmd := w.command("run", "--slots", "1", "--retries", "0", "--format", "lines", "--command", "sh program", "a.txt", "b."+format)
				go func() {
					w.waitForReady("running")
					if err := change(w.path("b." + format)); err != nil {
						t.Error(err)
					}
					if err := os.WriteFile(w.path("go"), nil, 0o644); err != nil {
						t.Error(err)
					}
				}()
				if mayGrow := format != "csv.gz"; how == "grown" && mayGrow {
					w.wantSuccess(w.runCommand(cmd), "")
					return
				}
				w.wantFailure(w.runCommand(cmd), "b."+format, "run the job again")
			})
		}
	}
}

func appendTo(path, text string) error {
	file, err := os.OpenFile(path, os.O_APPEND|os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer file.Close()
	_, err = file.WriteString(text)
	return err
}

// Files that DuckDB reads directly are also checked for changes, before and after the read.
func TestSource_FileChangedAfterPlanningFailsQuery(t *testing.T) {
	t.Parallel()
	needSQL(t)
	for _, format := range []string{"csv", "parquet", "arrow"} {
		t.Run(format, func(t *testing.T) {
			w := newParallelEnv(t, map[string]string{"rows.csv": "k,v\n" + strings.Repeat("x,1\n", 1000)})
			w.convertFile("rows.csv", "a."+format)
			w.convertFile("rows.csv", "first."+format)
			// The delay holds back the second file's batch.
			cmd := w.command("run", "--log", "info", "--batch", "1000", "--delay", "5s", "--sql", "SELECT sum(v) FROM input", "first."+format, "a."+format)
			out, err := cmd.StderrPipe()
			if err != nil {
				t.Fatal(err)
			}
			if err := cmd.Start(); err != nil {
				t.Fatal(err)
			}
			said := w.readAndTriggerAt(out, "job running", func() {
				if format == "csv" { // a text file may grow, but not if its start has changed too
					w.write("a.csv", "k,v\n"+strings.Repeat("y,2\n", 1000))
				}
				if err := appendTo(w.path("a."+format), "x,1000\n"); err != nil {
					t.Error(err)
				}
			})
			// Ignore the error, because ProcessState has the exit status.
			cmd.Wait()
			w.wantFailure(runResult{"", said, cmd.ProcessState.ExitCode()}, "a."+format, "changed")
		})
	}
}

func TestSource_ReadsNamesWithSpecialCharacters(t *testing.T) {
	w := newParallelEnv(t, nil)
	names := []string{
		"#hash", "$dollar", "%41", "'single", "-dash", "a b", "a\nb", "a\"b", "a'b", "a\\b", "a\tb", "br[ack]et", "cur{ly,x}",
		"qu?estion", "semi;colon", "st*r", "ünïcode 日本", "`touch x`", "~",
	}
	slices.Sort(names)
	for _, name := range names {
		w.write("odd/"+name+".txt", name+"\n")
	}
	want := strings.Join(names, "\n") + "\n"
	w.wantSuccess(w.run("run", "-q", "--command", "cat", "odd"), want)
	w.wantSuccess(w.run("run", "-q", "--command", "cat", "odd/*.txt"), want)
	var each []string
	for _, name := range names {
		each = append(each, "odd/"+name+".txt")
	}
	w.wantSuccess(w.run(append([]string{"run", "-q", "--command", "cat"}, each...)...), want)
	w.wantSuccess(w.run("run", "-q", "--shell", "--command", `cat "$MILLRACE_FILE"`, "odd"), want)
	if hasSQL {
		w.wantSuccess(w.run("run", "-q", "--output-format", "lines", "--sql", "SELECT line FROM input", "odd"), want)
		w.wantSuccess(w.run("run", "-q", "--sql", "SELECT count(DISTINCT filename) AS n FROM input", "odd"), fmt.Sprintf("n\n%d\n", len(names)))
	}
	w.write("odd/bad\xff.txt", "x\n")
	w.wantFailure(w.run("run", "--command", "cat", "odd"), `bad\xff.txt`, "not UTF-8")
}

func TestSource_HandlesDeepFoldersAndSymlinkLoops(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"loop/a/f.txt": "f\n", "loop/b.txt": "b\n"})
	for link, to := range map[string]string{"loop/a/up": "..", "loop/a/self": ".", "loop/me": "me"} {
		if err := os.Symlink(to, w.path(link)); err != nil {
			t.Fatal(err)
		}
	}
	w.wantSuccess(w.run("run", "-q", "--command", "cat", "loop"), "f\nb\n")
	w.wantSuccess(w.run("run", "-q", "--command", "cat", "loop/**/*.txt"), "f\nb\n")
	w.wantFailure(w.run("run", "-q", "--command", "cat", "loop/me"), "loop/me")

	deep := filepath.Join("deep", strings.Repeat("folder/", 150))
	w.write(filepath.Join(deep, "x.txt"), "x\n")
	w.wantSuccess(w.run("run", "-q", "--command", "cat", "deep"), "x\n")
	w.wantSuccess(w.run("run", "-q", "--command", "cat", "deep/**/*.txt"), "x\n")
}

func TestSource_ManyTinyFilesUseBoundedMemory(t *testing.T) {
	needSQL(t)
	n := 20_000
	switch {
	case os.Getenv("MILLRACE_TEST_LARGE") != "":
		n = 100_000
	case !longtest.UsesLargeSizes():
		n = 2_000
	}
	w := newParallelEnv(t, nil)
	for i := range n {
		w.write(fmt.Sprintf("tiny/%d/%06d.csv", i%50, i), fmt.Sprintf("k,v\nx,%d\n", i))
	}
	want := fmt.Sprintf("n,s\n%d,%d\n", n, n*(n-1)/2)
	got := w.run("run", "--json", "--sql", "SELECT count(*) AS n, sum(v) AS s FROM input", "tiny/*/*.csv")
	w.wantSuccess(got, want)
	if peak := w.parseSummary(got.stderr).GetLocal().GetPeakMemoryBytes(); peak > 1<<30 {
		t.Errorf("%d bytes of memory", peak)
	}
	w.wantSuccess(w.run("run", "-q", "--batch", "500files", "--command", "grep -c x", "--output", "out", "tiny"), "")
}

// A large sparse file is processed without being held in memory.
func TestSource_LargeFileUsesBoundedMemory(t *testing.T) {
	longtest.SkipCostly(t)
	w := newParallelEnv(t, nil)
	line := strings.Repeat("\x00", 1<<20-1) + "\n"
	file, err := os.Create(w.path("large.bin"))
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	const lines = 1024
	for i := range int64(lines) {
		if _, err := file.WriteAt([]byte("\n"), i*int64(len(line))+int64(len(line))-1); err != nil {
			t.Fatal(err)
		}
	}
	got := w.run("run", "--format", "lines", "--batch", "256MiB", "--json", "--command", "wc -c", "large.bin")
	w.wantSuccess(got, strings.Repeat("268435456\n", 4))
	if peak := w.parseSummary(got.stderr).GetLocal().GetPeakMemoryBytes(); peak > 256<<20 {
		t.Errorf("%d bytes of memory", peak)
	}
}
