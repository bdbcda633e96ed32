package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// runProgram runs a command quietly.
func (w *workspace) runProgram(command string, args ...string) commandResult {
	w.Helper()
	return w.run("", append([]string{"run", "-q", "--command", command}, args...)...)
}

func TestPlaceholders_QuoteSpecialFileNames(t *testing.T) {
	w := newWorkspace(t, map[string]string{"-rf": "1\n2\n", "a b;$(x).jpg": "3\n"})
	w.extraEnv = []string{"XDG_STATE_HOME=" + t.TempDir()} // keep Millrace's own files from matching the pattern *
	w.want(w.runProgram("cat {}", "*"), 0, "1\n2\n3\n")
	w.want(w.runProgram(`cat {} | cmp - '{}' && cat "{/}"`, "--shell", "*"), 0, "1\n2\n3\n")
	w.want(w.runProgram("echo x", ":::", "-rf", "-5"), 0, "x ./-rf\nx -5\n")
	w.want(w.runProgram(`bash -o pipefail -c 'cat "{}" | cat'`, "*"), 0, "1\n2\n3\n")
	w.want(w.runProgram("echo {#} {.}", "*"), 0, "1 ./-rf\n2 a b;$(x)\n")
	w.want(w.runProgram("xargs -I {{}} echo '<{{}}>'", "a*"), 0, "<3>\n")
}

func TestPlaceholders_InProgramTextNeverRunAsCode(t *testing.T) {
	w := newWorkspace(t, fileContents{"letter": "Dear NAME\n", "names.txt": "AT&T\nx/;e touch ran #\n", "out/p": "kept\n"})
	const fill = "sed 's/NAME/{}/' letter"
	w.want(w.runProgram(fill, "--each-line", "names.txt"), 1, "", `sed could run "AT&T" as code`, "perl -spe")
	w.want(w.runProgram("sed -n '/{}/p' letter", ":::", "x/wout"), 1, "", `contains "/"`)
	w.wantFileContent("out/p", "kept\n")
	w.changeFiles("test ! -e ran")

	w.want(w.runProgram(fill, ":::", "Zoë de la Tour-Jones", "a.b@c.org"), 0, "Dear Zoë de la Tour-Jones\nDear a.b@c.org\n")
	w.want(w.runProgram(`awk 'BEGIN { print "{}", 2 * {#} }'`, ":::", "in/a b.txt"), 0, "in/a b.txt 2\n")
}

func TestShell_BashEnablesPipefail(t *testing.T) {
	w := newWorkspace(t, map[string]string{"job.yaml": `
source: {lists: [{values: [a]}]}
stages: [{command: "[[ -o pipefail ]] && echo {}", command_options: {shell: bash}}]`})
	w.want(w.run("", "run", "-q", "job.yaml"), 0, "a\n")
	w.want(w.runProgram("false | cat || echo {}", "--shell", ":::", "a"), 0, "")
	w.want(w.runProgram("false | cat || echo {}", "--shell=bash", ":::", "a"), 0, "a\n")
	w.want(w.runProgram("[[ {} -eq 1 ]] && echo {}", "--shell=bash", ":::", "1", "x[$(echo)]"), 1, "1\n", "arithmetic")
	w.want(w.runProgram("echo", "--shell=fish", ":::", "a"), 2, "", "neither sh nor bash")
	w.want(w.runProgram("[[ -o pipefail ]] && echo {}", "--shell", "bash", ":::", "a"), 0, "a\n")
	w.want(w.runProgram("echo {/} | cat", "--shell", "sh", "job.yaml"), 0, "job.yaml\n")
	w.want(w.runProgram("echo", "--shell", "/bin/bash", "job.yaml"), 2, "", "write --shell=bash")
	w.want(w.runProgram("echo", "--", ":::", "--shell", "bash"), 0, "--shell\nbash\n")
}

func TestPlaceholders_FailedFileIsDeadLetteredWhole(t *testing.T) {
	w := newWorkspace(t, map[string]string{"2.txt": "head\nbad\nrow\n", "3.txt": "x\ny\n"})
	const count = "awk '/bad/{exit 1} END{print NR}' {}"
	w.want(w.runProgram(count, "--retries", "0", "--max-bad", "5", "*.txt"), 0, "2\n", "2.txt")
	w.want(w.runProgram(count, "--retries", "0", "--max-bad", "5", "*.txt", "-o", "out/", "--output-name", "{stem}.n"), 0, "", "2.txt")
	w.wantFileContent("out/3.n", "2\n")
	if got := strings.Join(w.listFolder("out"), " "); strings.Contains(got, "2.n") {
		t.Errorf("the failed invocation has a file: %s", got)
	}
}

func TestValueLists_ProduceEachCombination(t *testing.T) {
	w := newWorkspace(t, nil)
	w.want(w.runProgram("echo {#} {2} {1}", "-j", "4", ":::", "-1", "007", ":::", "a", "b"), 0, "1 a -1\n2 b -1\n3 a 007\n4 b 007\n")
	w.want(w.runProgram(`printf '[%s]\n'`, ":::", "", " a ", "b,\"\r\nc", "-rf"), 0, "[]\n[ a ]\n[b,\"\r\nc]\n[-rf]\n")
	w.want(w.runProgram("echo", ":::"), 0, "")
	w.want(w.runProgram("echo", "--", ":::", "-j"), 0, "-j\n")
	w.want(w.runProgram("{1}", ":::", "ls"), 2, "", "first word")
}

func TestValueLists_MayBeFollowedByFlags(t *testing.T) {
	w := newInProcessWorkspace(t, map[string]string{"-f": ""})
	w.want(w.runProgram("echo", strings.Fields("::: -1 ::: a b -j4 --tag -o out.txt")...), 0, "")
	w.wantFileContent("out.txt", "-1 a\t-1 a\n-1 b\t-1 b\n")
	for _, values := range []string{"-q -v", "a -q", "-j1 -j2", "-x -j 2", "a -o", "a -o -q", "a -j 2 b", "a -j 2 ::: b", "a -f csv"} {
		w.want(w.runProgram("echo", strings.Fields("::: "+values)...), 2, "", "before the first :::")
	}
}

func TestEachLine_TreatsUncertainHeaderAsRecord(t *testing.T) {
	const pairs, urls = "a.bam\tb.bam\nc.bam\td.bam\n", "url\nhttp://a\nhttp://b\n"
	w := newWorkspace(t, map[string]string{"p.tsv": pairs, "ids.csv": "alpha\nbeta\ngamma\n", "urls.csv": urls})
	w.want(w.runProgram("echo {}", "--each-line", "p.tsv"), 0, "a.bam b.bam\nc.bam d.bam\n")
	w.want(w.runProgram("echo {}", "--each-line", "ids.csv"), 0, "alpha\nbeta\ngamma\n")
	w.want(w.runProgram("echo {alpha}", "--each-line", "ids.csv"), 0, "beta\ngamma\n")
	w.want(w.runProgram("echo {}", "--each-line", "--csv-header", "ids.csv"), 0, "beta\ngamma\n")
	w.want(w.runProgram("echo {}", "--each-line", "urls.csv"), 0, "http://a\nhttp://b\n")
	w.want(w.run(pairs, "run", "--command", "echo {2} {1}"), 0, "b.bam a.bam\nd.bam c.bam\n")
	w.want(w.run("a:b\n", "run", "--colsep", ":", "--command", "echo {2}"), 0, "b\n")
	for command, want := range map[string]string{
		"echo {}":                urls,
		"sh -c 'echo ${1}' _ {}": urls,
		"echo {1}":               "http://a\nhttp://b\n", // the file's extension still makes it CSV
	} {
		file, err := os.Open(filepath.Join(w.dir, "urls.csv"))
		if err != nil {
			t.Fatal(err)
		}
		defer file.Close()
		redirected := w.newCommand("run", "--each-line", "--command", command)
		redirected.Stdin = file
		w.want(w.runToExit(redirected), 0, want)
	}
	w.want(w.run("a\n", "run", "--command", "xargs -I{} echo {}"), 2, "", "no input")
	w.want(w.run("a\n", "run", "--command", "jq {line}"), 2, "", "no input")
}

// More files can remove the doubt about a header, and the bookmark must know the records by the same columns.
func TestEachLine_KeepsHeaderAcrossIncrementalRuns(t *testing.T) {
	w := newWorkspace(t, nil)
	for _, value := range []string{"foo", "baz"} {
		w.writeFile(value+".csv", "src,dst\n"+value+",x\n")
		w.want(w.runProgram("echo {1}", "*.csv", "--each-line", "--incremental", "--key", "k"), 0, value+"\n")
	}
}

func TestFailedInvocation_IsListedWithExitStatus(t *testing.T) {
	w := newWorkspace(t, nil)
	w.want(w.runProgram("echo {} | tee -a once; exit {}", "--shell", "-j", "1", ":::", "3", "0", "127"), 1, "0\n",
		"2 invocations failed", "  3: exited with status 3", "  127: exited with status 127")
	w.wantFileContent("once", "3\n0\n127\n")
	w.want(w.runProgram("echo {} >>twice; false", "--shell", "--retries", "1", ":::", "a"), 1, "", "1 invocation failed")
	w.wantFileContent("twice", "a\na\n")
	w.want(w.run(strings.Repeat("x\n", 60), "run", "-q", "--max-bad", "100%", "--each-line", "--command", "false"), 0, "", "60 invocations failed")
}

func TestEachLine_PreservesTextOfValues(t *testing.T) {
	w := newWorkspace(t, map[string]string{
		"a.txt": "a,b\r\n\n\xe9", "grid.csv": "rate,depth\n1.50,007\n1e-3,\"a,b\"\n",
		"a.jsonl": `{"n": 1.50, "s": "a\"b", "o": [1, 2]}` + "\n" + `{"n": null}` + "\n",
	})
	w.want(w.runProgram("echo '<{}>'", "--each-line", "a.txt"), 0, "<a,b>\n<\xe9>\n")
	w.want(w.runProgram("echo {depth} {1} {{3}} ${rate}", "--each-line", "grid.csv"), 0, "007 1.50 {3} ${rate}\na,b 1e-3 {3} ${rate}\n")
	w.want(w.runProgram("echo {n}/{s}/{o}", "--each-line", "a.jsonl"), 0, "1.50/a\"b/[1, 2]\n//\n")
	w.want(w.runProgram("echo", "--each-line", "a.jsonl"), 0, w.readFile("a.jsonl"))
	w.want(w.run(w.readFile("grid.csv"), "run", "--each-line", "--command", "echo {rate} {dept}"), 1, "", "{dept}", "{rate}, {depth}")
	w.want(w.runProgram("./{rate}", "--each-line", "grid.csv"), 1, "", "first word")
	w.want(w.runProgram("echo {}", "-"), 2, "", "--each-line")
}

func TestPlaceholders_NumberInvocationsAcrossFilesAndStages(t *testing.T) {
	var lines, want string
	for i := 1; i <= 60; i++ {
		lines, want = lines+fmt.Sprintln(i), want+fmt.Sprintln(i, i)
	}
	w := newWorkspace(t, map[string]string{"a.txt": lines[:10], "b.txt": "", "c.txt": lines[10:]})
	w.want(w.runProgram("echo {#} {}", "--each-line", "*.txt"), 0, want)
	after := func(first string) {
		w.writeFile("job.yaml", "source: {files: ['*.txt']}\nstages: [{"+first+"}, {command: 'echo {#} {line}', command_options: {each_line: true}}]")
		w.want(w.run("", "run", "-q", "job.yaml"), 0, want)
	}
	after("command: cat")
	skipWithoutSQL(t)
	after("sql: FROM input ORDER BY line::INT")
	w.want(w.runProgram(`printf 'n\n%s\n'`, "--each-line", "--command-output", "csv", "--columns", "n INT", "*.txt", "-o", "n.parquet"), 0, "")
	w.want(w.runProgram("echo {#} {n}", "--each-line", "n.parquet"), 0, want)
}

func TestPlaceholders_WorkOnCluster(t *testing.T) {
	elsewhere := newSerialWorkspace(t, map[string]string{"a b.jpg": "far\n"}).dir
	c := newWorkspace(t, map[string]string{"b.jpg": "near\n"}).startCluster()
	c.startWorker("w")
	c.want(c.runClient("submit", "--wait", "--shell", "--command", "echo {/}; cat {}", "b.jpg"), 0, "b.jpg\nnear\n")
	c.want(c.runClient("submit", "--wait", "--upload", "--shell", "--command", "echo {/}; cat {}", elsewhere+"/a b.jpg"), 0, "a b.jpg\nfar\n")
	c.writePrivateFile("job.yaml", "source: {lists: [{values: ['0', '4']}]}\nstages: [{command: 'expr {} + 0'}]")
	c.want(c.runClient("submit", "--wait", "job.yaml"), 1, "4\n", "0: exited with status 1")
}
