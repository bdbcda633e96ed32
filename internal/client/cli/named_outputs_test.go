package cli

import (
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// wantFileTree checks all files below a folder, except _SUCCESS files. It describes each file as NAME=CONTENT, with
// newlines removed.
func (w *workspace) wantFileTree(folder, want string) {
	w.Helper()
	var got []string
	_ = fs.WalkDir(os.DirFS(filepath.Join(w.dir, folder)), ".", func(name string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() && !strings.HasPrefix(name, "_SUCCESS") {
			got = append(got, name+"="+strings.ReplaceAll(w.readFile(folder+"/"+name), "\n", ""))
		}
		return err
	})
	if strings.Join(got, " ") != want {
		w.Errorf("%s holds %q, want %s", folder, got, want)
	}
}

// runWithOutputName runs a job with a shell command, whose outputs are written to the given folder under the given
// --output-name.
func (w *workspace) runWithOutputName(command, folder, name string, args ...string) commandResult {
	w.Helper()
	return w.runProgram(command, append([]string{"--shell", "-o", folder, "--output-name", name}, args...)...)
}

var namedOutputInputFiles = map[string]string{"in/x/a.txt": "a\n", "in/x/y/b.txt": "b\n", "sheet.csv": "sample,reads\ns1,007\n\ns2,8\n"}

func TestOutPlaceholder_IsStoredUnderOutputName(t *testing.T) {
	w := newWorkspace(t, namedOutputInputFiles)
	w.want(w.runWithOutputName("echo {out/} {dir} >{out}; chmod +x {out}", "files", "{dir}/{stem}.mp4", "in/**/*.txt"), 0, "")
	w.wantFileTree("files", "x/a.mp4=a.mp4 x x/y/b.mp4=b.mp4 x/y")
	if info, err := os.Stat(w.dir + "/files/x/a.mp4"); err != nil || info.Mode()&0o100 == 0 {
		t.Errorf("the file can't be run: %v", err)
	}
	w.want(w.runWithOutputName("tr a-z A-Z >{out}", "piped", "{/.}.csv.gz", "in"), 0, "")
	w.wantFileTree("piped", "a.csv.gz=A b.csv.gz=B")
	for _, inner := range []string{"old", "new"} {
		w.want(w.runWithOutputName("mkdir {out}/sub; cp {} {out}/sub/"+inner, "folders", "{stem}", "in", "--overwrite"), 0, "")
	}
	w.wantFileTree("folders", "a/sub/new=a b/sub/new=b")
	w.want(w.runWithOutputName("echo {reads} >{out}; : >{out}.bai", "rows", "{sample}.bam", "--each-line", "sheet.csv"), 0, "")
	w.wantFileTree("rows", "s1.bam=007 s1.bam.bai= s2.bam=8 s2.bam.bai=")
	w.want(w.runWithOutputName("echo {2}", "values", "{1}/{#}", ":::", "p", "q", ":::", "r"), 0, "")
	w.wantFileTree("values", "p/1=r q/2=r")
	w.want(w.run("http://h/i.html?j\n", "run", "--each-line", "--command", "echo", "-o", "urls", "--output-name", "{name}"), 0, "")
	w.wantFileTree("urls", "i.html=http://h/i.html?j")
	w.want(w.run("in,out\n1,2\n", "run", "--each-line", "--command", "echo {in} {out}"), 0, "1 2\n")
}

func TestOutPlaceholder_FailedInvocationLeavesNoFile(t *testing.T) {
	w := newWorkspace(t, nil)
	const script = `test -e mended && exec touch {out}; case {} in good) echo ok >{out};; half) echo half >{out}; exit 3;;
		link) ln -s /etc/passwd {out};; inner) mkdir {out}; ln -s / {out}/l;; pipe) mkfifo {out};; other) : >{out}.txt;; esac`
	got := w.runWithOutputName(script, "out", "{}", ":::", "good", "half", "link", "inner", "pipe", "other", "none")
	w.want(got, 1, "", "6 invocations failed", "{out} a link", "{out}/l a link", "in place of {out}", "wrote nothing")
	w.wantFileTree("out", "good=ok")
	w.writeFile("mended", "")
	w.want(w.run("", "retry"), 0, "")
	w.wantFileTree("out", "good=ok half= inner= link= none= other= pipe=")
}

func TestOutputName_MaxBadPercentCountsAllInvocations(t *testing.T) {
	w := newWorkspace(t, nil)
	w.want(w.runWithOutputName("test {} != b", "out", "{}", "--max-bad", "50%", ":::", "a", "b", "c"), 0, "")
	w.wantFileTree("out", "a= c=")
}

func TestOutputName_IsValidatedBeforeAnyInvocation(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/a": "", "in/b": "", "out/b": "old", "sheet.csv": "id,n\na,1\na,2\n"})
	const log = "echo {} >>out/calls"
	w.want(w.runWithOutputName(log, "out", "{name}", "in", "--append"), 1, "", "already holds b", "--skip-existing")
	w.want(w.runWithOutputName(log, "out", "b/{}", "--skip-existing", ":::", "a"), 1, "", "already holds b")
	w.want(w.runWithOutputName(log, "new", "{id}", "--each-line", "sheet.csv"), 1, "", "would both be a")
	w.want(w.runWithOutputName(log, "new", "{di}", "--each-line", "sheet.csv"), 1, "", "{di}", "{id}, {n}")
	w.want(w.runWithOutputName(log, "new", "{}", ":::", "a", "../b"), 1, "", "not below")
	w.want(w.runWithOutputName(log, "new", "{}", ":::", "a", "a/b"), 1, "", "inside of the other")
	w.want(w.runProgram("mv {} out/{nmae}", "in"), 2, "", "{{nmae}}")
	w.want(w.runProgram("touch out/{id}", "sheet.csv"), 2, "", "--each-line")
	w.want(w.run("a b\n", "run", "--each-line", "--command", "touch out/{1} out/{2}"), 1, "", "{2}", "--format csv")
	w.want(w.runProgram("cp {} {out}", "in", "-o", "new/"), 1, "", "--output-name")
	w.want(w.runProgram("cat", "in", "-o", "out", "--skip-existing"), 2, "", "--output-name")
	w.want(w.runWithOutputName(log, "out", "{#}", "in", "--skip-existing"), 2, "", "number changes")
	w.want(w.runWithOutputName(log, "out", "{name}.new", "--overwrite", ":::", "out/b"), 1, "", "which is input")
	w.wantFileTree("out", "b=old")
}

func TestSkipExisting_RunsOnlyMissingOutputs(t *testing.T) {
	t.Parallel()
	for name, input := range map[string][]string{"files": {"in"}, "values": {":::", "in/a", "in/b", "in/c"}} {
		t.Run(name, func(t *testing.T) {
			w := newWorkspace(t, map[string]string{"in/a": "1", "in/b": "2", "in/c": "3", "out/a": "old"})
			// The invocation for c reads the output of b. This proves that each output appears as soon as its
			// invocation ends.
			run := func(flag string) commandResult {
				return w.runWithOutputName("printf {name} >>calls; [ {name} != c ] || cat out/b mended && cp {} {out}", "out", "{name}",
					append([]string{"--skip-existing", flag}, input...)...)
			}
			if got := run("--dry-run"); strings.Count(got.stdout, "\n") != 2 || !strings.Contains(got.stdout, "cp in/b out/b\n") {
				t.Errorf("the dry run gives %+v", got)
			}
			w.want(run("-j1"), 1, "", "1 invocation failed")
			w.wantFileTree("out", "a=old b=2")
			w.writeFile("mended", "")
			w.want(w.run("", "retry"), 0, "")
			w.want(run("-j1"), 0, "")
			if err := os.RemoveAll(w.dir + "/out"); err != nil {
				t.Fatal(err)
			}
			w.want(run("-j1"), 0, "")
			w.wantFileContent("calls", "bccabc")
			if w.wantFileTree("out", "a=1 b=2 c=3"); len(w.listFolder("out")) != 3 {
				t.Errorf("the folder holds %q", w.listFolder("out"))
			}
		})
	}
}

func TestSkipExisting_DoesNotReadOutputsAsInput(t *testing.T) {
	w := newWorkspace(t, map[string]string{"same/a.avi": "1", "above/a": "2"})
	for range 2 {
		w.want(w.runWithOutputName("cp {} {out}", "same", "{stem}.mp4", "same", "--skip-existing"), 0, "")
		w.want(w.runWithOutputName("cp {} {out}/f", "above/small", "{dir}/{name}", "above", "--skip-existing"), 0, "")
	}
	w.wantFileTree("same", "a.avi=1 a.mp4=1")
	w.wantFileTree("above", "a=2 small/a/f=2")
}

func TestSkipExisting_WorksWithQueries(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in/a.csv": "k,v\nx,1\ny,2\nx,3\n", "in/b.csv": "k,v\nz,4\nbroken\n"})
	run := func(folder, name string, args ...string) commandResult {
		return w.run("", append([]string{"run", "--skip-existing", "-j1", "-o", folder, "--output-name", name}, args...)...)
	}
	w.want(run("sums", "{name}", "--sql", "SELECT sum(v) FROM input", "in"), 1, "", "combines")
	w.want(run("rows", "{name}", "--sql", "SELECT v FROM input", "in"), 1, "", "broken")
	w.wantFileTree("rows", "a.csv=v123")
	each := []string{"in/a.csv", "--sql", "FROM input", "--command", "echo {v}", "--each-line"}
	w.want(run("twice", "{k}", each...), 1, "", "would both be x")
	w.want(run("once", "{k}{v}", each...), 0, "")
	w.wantFileTree("once", "x1=1 x3=3 y2=2")
	w.writeFile("in/a.csv", "k,v\nx/y,1\nx,2\n")
	w.want(run("nested", "{k}", each...), 1, "", "would both be x")
}

func TestOutPlaceholder_FeedsNextProgram(t *testing.T) {
	w := newWorkspace(t, namedOutputInputFiles)
	w.want(w.runProgram("cp {} {out}.wav", "--command", "echo {/} {dir} {#}", "in"), 0, "a.wav x 1\nb.wav x/y 2\n")
	w.want(w.runProgram(": {} >{out}", "--shell", "--command", "cp {} {out}.tar.xz", "--command", "echo {stem} {/}", ":::", "v1.2.avi"), 0, "v1.2 v1.2.tar.xz\n")
	w.want(w.runProgram("gzip >{out}.gz", "--shell", "--command", "wc -c", "in"), 0, "2\n2\n")
	w.want(w.runProgram("split -b1 {} {out}/p", "--command", "cp {} {out}.c", "in", "-o", "parts", "--output-name", "{stem}"), 0, "")
	w.wantFileTree("parts", "a/paa.c=a a/pab.c= b/paa.c=b b/pab.c=")
	w.want(w.runProgram("split -b1 {} {out}/p", "--command", "ls {} >{out}", "--shell", "in", "-o", "whole", "--output-name", "{stem}.ls"), 0, "")
	w.wantFileTree("whole", "a.ls=paapab b.ls=paapab")
	w.want(w.runProgram("cp {} {out}", "--command", "gzip {}", "in", "-o", "empty", "--output-name", "{stem}.gz"), 1, "", "printed nothing")
	w.want(w.runLine("run in --tag --command 'sed /a/d {}' --command cat --command 'wc -l'"), 0, "in/x/a.txt\t0\nin/x/y/b.txt\t1\n")
	w.want(w.runLine("run --tag --command 'seq {} >{out}' --shell --command 'wc -l' ::: 2 3"), 0, "2\t2\n3\t3\n")
	got := w.run("", "run", "--each-line", "--shell", "sheet.csv", "--command", "echo {reads} | tee -a calls >{out}.sam",
		"--command", "[ {sample} = s1 -o -e mended ] && cp {} {out}", "-o", "bam", "--output-name", "{sample}.bam")
	w.want(got, 1, "", "1 invocation failed", "s2")
	w.wantFileTree("bam", "s1.bam=007")
	w.writeFile("mended", "")
	w.writeFile("calls", "")
	w.want(w.run("", "retry"), 0, "")
	w.wantFileTree("bam", "s1.bam=007 s2.bam=8")
	w.wantFileContent("calls", "8\n")
}

func TestOutPlaceholder_FeedsNextQuery(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, namedOutputInputFiles)
	w.want(w.runProgram("cp {} {out}.txt", "--sql", "SELECT string_agg(line, '') AS s FROM input", "in"), 0, "s\nab\n")
	w.want(w.runProgram("cp {} {out}.txt", "--tag", "--sql", "SELECT filename, line FROM input", "in"), 0, "filename,line\nin/x/a.txt,a\nin/x/y/b.txt,b\n")
	w.want(w.runProgram(`printf 'n\n%s' {} >{out}.csv`, "--shell", "--sql", "SELECT sum(n) AS s FROM input", ":::", "1", "2"), 0, "s\n3\n")
	w.want(w.runProgram("cp {} {out}.png", "--sql", "SELECT path, size FROM input", "in"), 0, "path,size\na.png,2\nb.png,2\n")
	w.want(w.run("", "run", "FROM input", "sheet.csv", "-o", "sheet.parquet"), 0, "")
	w.want(w.runProgram("cp {} {out}.parquet", "--sql", "SELECT max(sample) AS s FROM input", "sheet.parquet"), 0, "s\ns2\n")
}

// The program stands for any writer that changes a joined folder while the job runs.
func TestQueryTables_ReadOnlyFilesListedAtPlanning(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	for _, extension := range []string{"csv", "parquet"} {
		for _, c := range []struct {
			name, change string
			status       int
			stdout, says string
		}{
			{"new", "cp b.$e look/b.$e", 0, "k,v\n1,a\n", "reads only those that it listed"},
			{"rewritten", "cp b.$e look/a.$e", 1, "", "has changed since it was planned"},
			{"removed", "rm look/a.$e; cp b.$e look/b.$e", 1, "", "look/a."},
		} {
			t.Run(extension+"/"+c.name, func(t *testing.T) {
				w := newWorkspace(t, map[string]string{"k.csv": "k\n1\n2\n", "look/_keep": ""})
				w.want(w.run("", "run", "SELECT 1 k, 'a' v", "-o", "look/a."+extension), 0, "")
				w.want(w.run("", "run", "SELECT 2 k, 'bb' v", "-o", "b."+extension), 0, "")
				program := strings.ReplaceAll(c.change, "$e", extension) + "; cat {}"
				query := "FROM input JOIN 'look/*." + extension + "' USING (k)"
				w.want(w.runProgram(program, "--shell", "--quiet", "--sql", query, "k.csv"), c.status, c.stdout, c.says, "{out}")
			})
		}
	}
}

func TestOutPlaceholder_FeedsNextFunction(t *testing.T) {
	skipWithoutSQL(t)
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	w := newWorkspace(t, namedOutputInputFiles)
	w.writeFile("f.py", "def twice(line): yield from [line, line.upper()]\ndef read(file): return open(file['path']).read().strip() + file['content'][:1].decode()\n")
	w.want(w.runProgram("cp {} {out}.txt", "--python", "f.py:twice", "-j", "2", "--sql", "SELECT count(*) AS n FROM input", "in"), 0, "n\n4\n")
	w.want(w.runProgram("cp {} {out}.txt", "--python", "f.py:twice", "in", "-o", "twice", "--output-name", "{stem}.txt"), 0, "")
	w.wantFileTree("twice", "a.txt=aA b.txt=bB")
	w.want(w.runProgram("cp {} {out}.wav", "--python", "f.py:read", "--output-format", "lines", "in"), 0, "aa\nbb\n")
}

// The first row succeeds only after the second row has run. There is only one slot, so the first row must free it
// while it waits for its retry.
func TestOutputName_InvocationFreesSlotDuringBackoff(t *testing.T) {
	w := newWorkspace(t, namedOutputInputFiles)
	w.want(w.runWithOutputName("touch {sample}; cp s2 {out}", "out", "{sample}", "--each-line", "-j1", "--retries", "3", "sheet.csv"), 0, "")
	w.wantFileTree("out", "s1= s2=")
}

func TestPlaceholders_ConcurrentInvocationsGetDistinctSlots(t *testing.T) {
	w := newWorkspace(t, nil)
	if err := syscall.Mkfifo(w.dir+"/meet", 0o600); err != nil {
		t.Fatal(err)
	}
	w.want(w.runProgram("mkdir -p slots; : >slots/{%}; case {} in a) cat meet;; b) : >meet;; esac", "--shell", "-j2", ":::", "a", "b", "c", "d"), 0, "")
	w.wantFileTree("slots", "1= 2=")
}

func TestReplay_PrintsOutPlaceholderFile(t *testing.T) {
	c := newWorkspace(t, namedOutputInputFiles).startCluster()
	c.startWorker("w")
	replay := func(batch, want string, args ...string) {
		t.Helper()
		id := c.submit(append([]string{"--shell", "-o", "out", "--output-name", "{stem}.x", "--skip-existing"}, args...)...)
		c.want(c.runClient("get", "--watch", "-q", id), 0, "")
		c.want(c.runClient("replay", id, batch), 0, want)
	}
	replay("in/x/a.txt", "a a.x\n", "--command", "echo {stem} {out/} >{out}", "in/x/a.txt")
	replay("0-1", "v.x/f\n", "--command", "echo {} >{out}/f", ":::", "v")
	c.wantFileTree("out", "a.x=a a.x v.x/f=v")
}

func TestOutPlaceholder_WorksOnCluster(t *testing.T) {
	c := newWorkspace(t, namedOutputInputFiles).startCluster()
	c.startWorker("w")
	c.want(c.runClient("submit", "--wait", "in", "--command", "cp {} {out}.tmp", "--command", "cp {} {out}/f", "-o", "out", "--output-name", "{dir}/{stem}", "--skip-existing"), 0, "")
	c.wantFileTree("out", "x/a/f=a x/y/b/f=b")
}
