package e2e

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
)

// fakeSSHScript is a fake ssh that simulates a remote host on this machine. The host sees neither the working
// directory nor the temporary files of the command that logs in. The test and its hosts share the folder $HOSTS.
// Each login first runs the script $HOSTS/NAME/login.
const fakeSSHScript = `#!/bin/sh
while [ $# -gt 2 ]; do shift; done
export TZ=UTC HOST=$1 PATH="$HOSTS/$1:$PATH" hidden="$PWD"
cd /
[ ! -f "$HOSTS/$1/login" ] || . "$HOSTS/$1/login"
exec unshare --map-root-user --mount sh -c 'mount -t tmpfs none "$hidden" && mount -t tmpfs none "$TMPDIR" && TMPDIR=$HOSTS/tmp exec sh'
`

// hostsCache returns a cache folder for the hosts that already contains the binary, so that it need not be copied
// to them. The tests of package ssh cover the copying.
var hostsCache = sync.OnceValues(func() (string, error) {
	cache := filepath.Join(filepath.Dir(wordcountBinary), "hosts-cache")
	program, err := os.ReadFile(wordcountBinary)
	folder := fmt.Sprintf("%s/millrace/bin/%x", cache, sha256.Sum256(program))
	return cache, errors.Join(err, os.MkdirAll(folder, 0o700), os.Link(wordcountBinary, folder+"/millrace"))
})

// newFakeSSHEnv returns a world that uses fakeSSHScript in place of ssh, and whose program has a Go function. The
// variable $HOSTS is set to ../hosts.
func newFakeSSHEnv(t *testing.T, files map[string]string) *testEnv {
	if err := exec.Command("unshare", "--map-root-user", "--mount", "mount", "-t", "tmpfs", "none", os.TempDir()).Run(); err != nil {
		t.Skipf("a folder can't be hidden with unshare: %v", err)
	}
	w := newParallelEnv(t, files)
	cache, err := hostsCache()
	if err != nil {
		t.Fatal(err)
	}
	w.writeScript("../hosts/ssh", fakeSSHScript)
	hosts := w.path("../hosts")
	w.binary, w.extraEnv = wordcountBinary, []string{"HOSTS=" + hosts, "PATH=" + hosts + ":" + os.Getenv("PATH"), "XDG_CACHE_HOME=" + cache, "HOST=here"}
	return w
}

// writeScript writes an executable script. It blocks forks while the file is open. If another test's child process
// inherited the open file, the script would fail to start.
func (w *testEnv) writeScript(name, text string) {
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	w.write(name, text)
	if err := os.Chmod(w.path(name), 0o755); err != nil {
		w.Fatal(err)
	}
}

// runScript runs a shell script. Within the script, the command `run` stands for `millrace run --quiet` with the
// given flags.
func (w *testEnv) runScript(flags, script string) runResult {
	cmd := w.command()
	cmd.Path, cmd.Args = "/bin/sh", []string{"sh", "-ec", `run() { "$0" run --quiet ` + flags + ` "$@"; }; ` + script, w.binary}
	return w.runCommand(cmd)
}

var hostsInput = map[string]string{
	"in/a.csv": "id,kind\n1,x\n2,y\n", "in/sub/b c.csv": "id,kind\n3,x\n", "kinds.csv": "kind,name\nx,ex\ny,why\n",
	"count.awk": "END { print FILENAME, NR }\n", "model/factor": "7", "helper.py": "factor = int(open('model/factor').read())\n",
	"f.py": "import helper\ndef f(r):\n    return {'n': helper.factor // (r['id'] - 2)}\n",
}

func TestSSH_ResultsMatchLocalRun(t *testing.T) {
	t.Parallel()
	for name, script := range map[string]string{
		"paths": `run --command 'awk -f count.awk {}' in`,
		"surroundings": `cp upper.sh 'in/up per'; ln -s in/sub out; cd out; export TZ=Asia/Kathmandu
			run --shell --command '"../up per"; date +%z' *.csv; cd ..`,
		"time zone": `run --time-zone Asia/Tokyo --command 'printenv TZ PYTHONHASHSEED' in/a.csv`,
		"pipe":      `seq 200000 | run --command ./upper.sh --batch 500KB - | cksum`,
		"names":     `mkdir out; echo old >out/old; run --command ./upper.sh in -o out --overwrite --output-name '{dir}/{stem}.txt'; grep -r . out | sort`,
		"chain":     `run --command 'echo {}' -j 6 --rate 1000/s --command 'echo got {}' --each-line --timeout 1h ::: 1 2 3 4 5 6`,
		"Go":        `run --function words --format lines in | sort`,
		"Python":    `run --python f.py:f --upload-file model --retries 0 --max-bad 1 --dead-letters out in; grep -c 'a.csv' out`,
		"folders":   `run --shell --command 'mkdir {out}/d; cp -p {} {out}/d/f' in -o out --output-name '{dir}/{stem}'; grep -r . out | sort; stat -c '%a %Y' out/a/d/f`,
		"SQL": `run 'FROM input JOIN k USING (kind)' in --table k=kinds.csv -o out --append --partition-by name --output-format parquet
			run "SELECT o.name, sum(id) FROM 'out/*/*.parquet' o JOIN 'kinds.csv' USING (kind) GROUP BY 1 ORDER BY 1" -o out/sum.csv; cat out/sum.csv`,
		"new values":  `for n in 2 3; do seq $n >list; run --incremental --store state --each-line --command echo list -o out; done; sort out/part*; rm -r state list`,
		"incremental": `for n in 1 2; do echo $n >$n.log; run --incremental --store state --command cat '*.log' -o out; done; sort out/part*; rm -r state *.log`,
	} {
		t.Run(name, func(t *testing.T) {
			if name == "SQL" {
				needSQL(t)
			} else if name == "Python" {
				needTool(t, "python3", "Python")
			}
			w := newFakeSSHEnv(t, hostsInput)
			w.writeScript("upper.sh", "#!/bin/sh\ntr a-z A-Z\n")
			plain := w.runScript("", script+"; rm -rf out")
			if plain.status != 0 || plain.stdout == "" {
				t.Fatalf("without --ssh: %+v", plain)
			}
			w.wantSuccess(w.runScript("--ssh a", script), plain.stdout)
		})
	}
}

// The two invocations wait for each other, so each host must get one invocation. The second host logs in only after the first
// has begun.
func TestSSH_CallsImportedCoroutineInOneProcess(t *testing.T) {
	needTool(t, "python3", "Python")
	w := newFakeSSHEnv(t, map[string]string{
		"pkg/job.py": "from .lib import ask",
		"pkg/lib.py": "import asyncio, os\nasync def ask(_): return await asyncio.sleep(0.05, str(os.getpid()))",
	})
	w.wantSuccess(w.runScript("--ssh a", "seq 64 >in.txt; run --python pkg.job:ask -j 64 --output-format lines in.txt | uniq | wc -l"), "1\n")
}

func TestSSH_UsesHostThatLogsInLate(t *testing.T) {
	w := newFakeSSHEnv(t, map[string]string{"../hosts/b/login": `cat "$HOSTS/begun"`})
	w.makeFIFO("../hosts/begun")
	w.makeFIFO("../hosts/meet")
	const script = `cd "$HOSTS"; echo "said on $HOST" >&2; echo $HOST {}; if [ $HOST = a ]; then : >begun; cat meet; else : >meet; fi`
	w.wantSuccess(w.run("run", "--ssh", "1/a,1/b", "--shell", "--command", script, ":::", "1", "2"), "a 1\nb 2\n", "said on a", "said on b")
}

// Only one host has the job's program, and it logs in after the other hosts have failed.
func TestSSH_NamesUnusableHosts(t *testing.T) {
	w := newFakeSSHEnv(t, map[string]string{"in": "", "../hosts/down/login": "echo No route to host >&2; exit 255", "../hosts/b/login": `cat "$HOSTS/go"`})
	w.writeScript("../hosts/b/tool", "#!/bin/sh\necho $HOST\n")
	w.makeFIFO("../hosts/go")
	w.wantSuccess(w.runScript("", `{ run --ssh a,b --command tool in 2>&1 >&3 | while read -r line; do
		case $line in *"a can't run the job: the program"*) : >"$HOSTS/go"; esac; done; } 3>&1`), "b\n")
	w.wantFailure(w.run("run", "--ssh", "a,down", "--command", "tool", "in", "-o", "out/"), "down can't be used: No route", `"tool" is not on the PATH`)
	w.wantFailure(w.run("run", "--ssh", "down", "--command", "cat", "in", "-o", "out/"), "no host can be used", "No route")
	if left := w.listFolder("."); !slices.Equal(left, []string{"in"}) {
		t.Errorf("failed jobs have left %v", left)
	}
	w.wantExit(w.run("run", "--ssh", "a", "--follow", "--command", "cat", "in"), 2, "", "--ssh can't follow")
	w.write("model/\xe9", "")
	w.wantExit(w.run("run", "--ssh", "a", "--upload-file", "model", "--command", "cat", "in"), 2, "", "its name is not UTF-8")
	w.wantExit(w.run("run", "--ssh=-oProxyCommand=x", "--command", "cat", "in"), 2, "", "begins with -")
}

// The host "a" finishes one file, and dies while it processes the next file. Only then does the host "b" log in.
func TestSSH_SurvivesLostHost(t *testing.T) {
	w := newFakeSSHEnv(t, map[string]string{
		"in/1": "", "in/2": "", "../hosts/b/login": `cat "$HOSTS/go"`,
		"../hosts/a/login": `mkdir "$HOSTS/once" || exit; export SUPERVISOR=$$`,
	})
	w.makeFIFO("../hosts/go")
	const script = `if [ $HOST{/} = a2 ]; then : >"$HOSTS/go"; kill -9 $SUPERVISOR $PPID; fi; echo $HOST`
	w.wantSuccess(w.run("run", "--ssh", "1/a,1/b", "--shell", "--command", script, "in", "-o", "out", "--output-name", "{name}"), "", "a is lost")
	if got := w.readCommittedOutput("out"); !slices.Equal(got, []string{"a\n", "b\n"}) {
		t.Errorf("the files are from %q", got)
	}
}

// The first run finishes one file on the host "a". The second run processes the remaining files on the host "b".
func TestSSH_ResumesOnAnotherHost(t *testing.T) {
	t.Parallel()
	for _, flag := range []string{"--key=hosts", "--key="} {
		t.Run(flag, func(t *testing.T) {
			w := newFakeSSHEnv(t, map[string]string{"in/1": "", "in/2": ""})
			w.extraEnv = append(w.extraEnv, "XDG_STATE_HOME="+t.TempDir())
			args := []string{"run", flag, "--retries=0", "--shell", "--command", "echo on $HOST >&2; [ $HOST{/} != a2 ] && echo $HOST", "in", "-o", "out", "--output-name", "{name}"}
			first := w.run(append(args, "--ssh=1/a")...)
			w.wantFailure(first, "exited with status 1")
			if flag == "--key=" {
				args = []string{"retry"}
				// The retry uses the host "a" again, so it fails again.
				w.wantFailure(w.run(args...), "exited with status 1")
			}
			w.wantSuccess(w.run(append(args, "--ssh=b")...), "", "continuing job")
			if logs := w.run("logs", regexp.MustCompile(`\w{8}-1`).FindString(first.stderr)); !strings.Contains(logs.stdout, "on b") {
				t.Errorf("the journal lacks the last host's output: %+v", logs)
			}
			if got := w.readCommittedOutput("out"); !slices.Equal(got, []string{"a\n", "b\n"}) {
				t.Errorf("the files are from %q", got)
			}
		})
	}
}

func TestSSH_ReportsFilesLeftOnHost(t *testing.T) {
	w := newFakeSSHEnv(t, map[string]string{"in": "x"})
	w.wantSuccess(w.run("run", "--ssh", "a", "--command", "cp {} {}.copy", "in"), "", `a: a program has written "in.copy"`, "millrace-kept-")
}

func TestSSH_EditOfInputCopyFails(t *testing.T) {
	w := newFakeSSHEnv(t, map[string]string{"in": "x\n"})
	w.wantFailure(w.run("run", "--ssh", "a", "--command", "sed -i s/x/yy/ {}", "in"), "edited this host's copy of its input")
	w.wantSuccess(w.run("run", "--ssh", "a", "--shell", "--command", "sed -i s/x/yy/ {} && cat {} && rm {}", "in"), "yy\n")
}

func TestSSH_HostsReadBucketInput(t *testing.T) {
	w := newFakeSSHEnv(t, map[string]string{"local.txt": "here\n"})
	w.serveS3().put("a.txt", "there\n")
	w.wantSuccess(w.run("run", "--ssh", "a", "--command", "cat {}", "local.txt", "s3://lake/a.txt"), "here\nthere\n")
}

func TestSSH_GuideRunsAsWritten(t *testing.T) {
	w := newFakeSSHEnv(t, nil)
	w.copyTracked("examples/weather")
	if err := os.Symlink(w.binary, w.path("../hosts/millrace")); err != nil {
		t.Fatal(err)
	}
	w.extraEnv = append(w.extraEnv, "TMPDIR="+w.folders.Temp)
	w.followGuide(readGuideSection(t, "ssh.md", "Run a job over SSH"))
}

// Every invocation fails immediately on the host "a". The host "b" logs in only after the first failures.
func TestSSH_RetriesOnSecondHost(t *testing.T) {
	t.Parallel()
	const values = 30
	// The values are the most invocations for each item.
	for flags, most := range map[string]int{"--retries 0": 1, "": 2, "--retries 2": 4} {
		t.Run(flags, func(t *testing.T) {
			w := newFakeSSHEnv(t, map[string]string{"../hosts/b/login": `until [ -s "$HOSTS/ran" ]; do sleep 0.1; done`})
			got := w.runScript("--ssh 1/a,1/b", fmt.Sprintf(
				`run %s --shell --command 'echo {} >>"$HOSTS/ran"; [ $HOST = b ] && echo {}' ::: $(seq %d)`, flags, values))
			lost := values - len(strings.Fields(got.stdout))
			if most > 1 && (lost > 0 || got.status != 0) {
				t.Errorf("want every invocation to succeed: %+v", got)
			}
			if most == 1 && (lost > values/3 || !strings.Contains(got.stderr, "(on host a)")) {
				t.Errorf("want few failed invocations, which name their host: %+v", got)
			}
			ran, _ := os.ReadFile(w.path("../hosts/ran"))
			times := map[string]int{}
			for _, value := range strings.Fields(string(ran)) {
				if times[value]++; times[value] > most {
					t.Errorf("%s ran %d times", value, times[value])
				}
			}
		})
	}
}

// The host "a" has no disk space for the input. The host "b" logs in only after the user has been told about the
// full disk.
func TestSSH_NamesHostWithFullDisk(t *testing.T) {
	w := newFakeSSHEnv(t, map[string]string{"in": strings.Repeat("x", 2<<20), "../hosts/b/login": `cat "$HOSTS/go"`, "../hosts/a/login": `
		export XDG_CONFIG_HOME=$HOSTS/a
		exec unshare --map-root-user --mount sh -c 'mount -t tmpfs -o size=1m none "$HOSTS/a/small" && TMPDIR=$HOSTS/a/small exec sh'`,
		"../hosts/a/small/empty": "", "../hosts/a/large/empty": "",
	})
	w.makeFIFO("../hosts/go")
	const job = ` --shell --command 'test -s {} && echo $HOST' in`
	w.wantSuccess(w.runScript("", `{ run --ssh a,b`+job+` 2>&1 >&3 | while read -r line; do
		case $line in *"a: the host's disk is full"*) : >"$HOSTS/go"; esac; done; } 3>&1`), "b\n")
	w.wantFailure(w.runScript("--ssh a", "run"+job), "a: the host's disk is full", "set temp-dir in")
	w.write("../hosts/a/millrace/config.yaml", "temp-dir: "+w.path("../hosts/a/large"))
	w.wantSuccess(w.runScript("--ssh a", "run"+job), "a\n")
}
