package cli

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/storetest"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// everydayTask is a common task of several steps, which a user must be able to do with at most two commands. Its
// commands and checks are shell scripts.
type everydayTask struct {
	name             string
	requiredPrograms string // the programs that the task needs
	setupFuncs       []func(*workspace)
	setupScript      string
	userCommands     [2]string
	wantFirstStatus  int // the exit status of the first command
	checkScript      string
	wantOutput       string // the output of the commands and of checkScript
}

var everydayTasks = []everydayTask{{
	name: "download politely, keep failures", requiredPrograms: "curl", setupFuncs: []func(*workspace){startWebsite},
	setupScript:  `printf "$SITE/%s\n" a missing b >urls.txt`,
	userCommands: [2]string{`millrace run --each-line -j 4 --rate 10/s --retries 2 --command 'curl -fsS {} -o {out}' urls.txt -o pages --output-name '{/}.html' --dead-letters failed.jsonl`}, wantFirstStatus: 1,
	checkScript: `cat pages/*.html; grep -c /missing failed.jsonl`, wantOutput: "/a\n/b\n1\n",
}, {
	name:         "compare two tables",
	setupScript:  `printf 'id,v\n1,a\n2,b\n3,c\n' >old.csv; printf 'id,v\n1,a\n2,x\n4,d\n' >new.csv`,
	userCommands: [2]string{`millrace run "SELECT id, o.v AS was, n.v AS now FROM 'old.csv' o FULL JOIN 'new.csv' n USING (id) WHERE o.v IS DISTINCT FROM n.v ORDER BY id"`},
	wantOutput:   "id,was,now\n2,b,x\n3,c,\n4,,d\n",
}, {
	name:         "compact small Parquet files",
	setupScript:  `(echo n; seq 12) >n.csv; millrace run 'SELECT n, n % 2 AS day FROM input' n.csv --batch 2 -o 'small/*.parquet'`,
	userCommands: [2]string{`millrace run 'FROM input' small --partition-by day -o compact`},
	checkScript:  `dirname compact/*/*.parquet; millrace run 'SELECT sum(n) n FROM input' compact`, wantOutput: "compact/day=0\ncompact/day=1\nn\n78\n",
}, {
	name: "nightly bucket to PostgreSQL", requiredPrograms: "psql", setupFuncs: []func(*workspace){createTestBucket, startPostgres},
	setupScript: `millrace run 'SELECT 1 id' -o "$BUCKET/in/1.csv"
		millrace run --incremental 'FROM input' "$BUCKET/in/" -o "$DATABASE?table=orders"
		millrace run 'SELECT 2 id' -o "$BUCKET/in/2.csv"`,
	userCommands: [2]string{`millrace run --incremental 'FROM input' "$BUCKET/in/" -o "$DATABASE?table=orders"`},
	checkScript: `psql -At "$DATABASE" -c 'SELECT id FROM orders ORDER BY id'
		millrace run 'FROM input' "$BUCKET/in/" -o "$DATABASE?table=plain"
		millrace run 'FROM input' "$BUCKET/in/" -o "$DATABASE?table=plain" 2>&1 | grep -c -e --incremental`, wantOutput: "1\n2\n1\n",
}, {
	name: "grep in compressed files", requiredPrograms: "zgrep",
	setupScript:  `for i in $(seq 20); do echo fine | gzip >$i.gz; done; echo ERROR 7 | gzip >7.gz`,
	userCommands: [2]string{`millrace run --command 'zgrep -H ERROR {}' --ok-exit 0,1 '*.gz'`},
	wantOutput:   "7.gz:ERROR 7\n",
}, {
	name:         "CSV with drifting columns",
	setupScript:  `mkdir in; printf 'a,b\n1,2\n' >in/1.csv; printf 'a,c,b\n3,x,4\n' >in/2.csv`,
	userCommands: [2]string{`millrace run 'SELECT *, filename FROM input' in --max-bad 10 2>hint`, `millrace run 'SELECT *, filename FROM input' in --max-bad 10 --union-by-name`}, wantFirstStatus: 1,
	checkScript: `grep -c -e --union-by-name hint`, wantOutput: "a,b,c,filename\n1,2,,in/1.csv\n3,4,x,in/2.csv\n1\n",
}, {
	name:         "backfill one day",
	setupScript:  `printf 'day,n\n1,1\n2,0\n' >all.csv; printf 'day,n\n2,2\n' >fix.csv; millrace run 'FROM input' all.csv --partition-by day -o 'lake/*.parquet'`,
	userCommands: [2]string{`millrace run 'FROM input' fix.csv --partition-by day -o lake 2>hint`, `millrace run 'FROM input' fix.csv --partition-by day -o lake --overwrite-partitions`}, wantFirstStatus: 1,
	checkScript: `grep -o -e '--overwrite[a-z-]*' hint; millrace run 'SELECT day, n FROM input ORDER BY day' 'lake/*/*.parquet'`, wantOutput: "--overwrite-partitions\nday,n\n1,1\n2,2\n",
}, {
	name:        "a command per row of a sample sheet",
	setupScript: `printf 'sample,r1,r2\ns1,a.fq,b.fq\ns2,c.fq,d.fq\n' >samples.csv; printf '#!/bin/sh\necho $1 $2 >"$4"\n' >align; chmod +x align`,
	userCommands: [2]string{
		`millrace run --each-line --command './align {r1} {r2} -o {out}' samples.csv -o bam --output-name '{sample}.bam' --dry-run >commands`,
		`millrace run --each-line --command './align {r1} {r2} -o {out}' samples.csv -o bam --output-name '{sample}.bam'`,
	},
	checkScript: `grep -c 'align ..fq ..fq' commands; grep . bam/*.bam`, wantOutput: "2\nbam/s1.bam:a.fq b.fq\nbam/s2.bam:c.fq d.fq\n",
}, {
	name: "find duplicates, back up to a bucket", requiredPrograms: "sha256sum", setupFuncs: []func(*workspace){createTestBucket},
	setupScript: `mkdir -p photos/old; echo 1 >photos/a.jpg; echo 2 >photos/b.jpg; echo 1 >photos/old/c.jpg`,
	userCommands: [2]string{
		`millrace run photos --command 'sha256sum {}' --sql "SELECT string_agg(line[67:], ' ' ORDER BY line) AS same FROM input GROUP BY line[:64] HAVING count(*) > 1"`,
		`millrace run photos --command 'cp {} {out}' -o "$BUCKET/backup/" --output-name '{dir}/{name}' --skip-existing`,
	},
	checkScript: `millrace run --command cat "$BUCKET/backup/a.jpg" "$BUCKET/backup/b.jpg" "$BUCKET/backup/old/c.jpg"`, wantOutput: "same\nphotos/a.jpg photos/old/c.jpg\n1\n2\n1\n",
}, {
	name: "transcode a tree, skip what is done", requiredPrograms: "ffmpeg",
	setupScript:  `mkdir -p music/live small; ffmpeg -f lavfi -i sine=d=0.1 music/a.wav; cp music/a.wav music/live/b.wav; echo done >small/a.mp3`,
	userCommands: [2]string{`millrace run --command 'ffmpeg -i {} {out}' 'music/**/*.wav' -o small --output-name '{dir}/{stem}.mp3' --skip-existing`},
	checkScript:  `cat small/a.mp3; head -c 3 small/live/b.mp3`, wantOutput: "done\nID3",
}, {
	name:         "sweep to one table",
	setupScript:  `printf '#!/bin/sh\necho "{\\"score\\": $(($1 * ${#2}))}"\n' >simulate; chmod +x simulate`,
	userCommands: [2]string{`millrace run --tag --command './simulate {1} {2}' -o results.csv ::: 1 2 ::: big small`},
	checkScript:  `sed '1s/.*,//' results.csv`, wantOutput: "score\n1,big,3\n1,small,5\n2,big,6\n2,small,10\n",
}, {
	name:         "split a CSV into gzip parts",
	setupScript:  `(echo n; seq 5) >big.csv`,
	userCommands: [2]string{`millrace run 'FROM input' big.csv --max-rows 2 --output-format csv.gz -o parts 2>hint`, `millrace run 'FROM input' big.csv --batch 2 --output-format csv.gz -o parts`}, wantFirstStatus: 2,
	checkScript: `grep -c -e '--batch N' hint; gzip -dc parts/*.csv.gz | xargs`, wantOutput: "1\nn 1 2 n 3 4 n 5\n",
}, {
	name:         "step two needs step one's files",
	setupScript:  `mkdir in; printf 'b\na\n' >in/1.txt; printf 'd\nc\n' >in/2.txt`,
	userCommands: [2]string{`millrace run 'in/*.txt' --command 'sort {} -o {out}.txt' --command 'head -n 1 {}' -j 1`},
	wantOutput:   "a\nc\n",
}, {
	name: "one model per group", requiredPrograms: "python3",
	setupScript: `printf 'shop,sold\na,1\nb,5\na,3\n' >sales.csv
		echo 'def fit(g): return {"shop": g["shop"][:1], "mean": [g["sold"].mean()]}' >model.py
		echo '{source: {files: [sales.csv]}, stages: [{python: "model.py:fit", python_options: {batches: true, format: numpy, group_by: [shop]}}]}' >job.yaml`,
	setupFuncs:   []func(*workspace){skipWithoutNumpy},
	userCommands: [2]string{`millrace run job.yaml -o models.csv`},
	checkScript:  `cat models.csv`, wantOutput: "shop,mean\na,2.0\nb,5.0\n",
}, {
	name:         "look at yesterday's run",
	setupScript:  `millrace run --name nightly --command 'test 1 =' ::: 1 2 || true`,
	userCommands: [2]string{`millrace history >runs`, `millrace dead list $(awk '/nightly/ {print $1}' runs) >failures`},
	checkScript:  `grep -c 'status 1' failures`, wantOutput: "1\n",
}}

func TestEverydayTasks_NeedAtMostTwoCommands(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	t.Parallel()
	for _, task := range everydayTasks {
		t.Run(task.name, func(t *testing.T) {
			for program := range strings.FieldsSeq(task.requiredPrograms) {
				if _, err := exec.LookPath(program); err != nil {
					t.Skipf("SKIPPED: %v", err)
				}
			}
			w := newWorkspace(t, nil)
			for _, start := range task.setupFuncs {
				start(w)
			}
			w.runShellScript(task.setupScript, 0)
			if got := w.runShellScript(task.userCommands[0], task.wantFirstStatus) + w.runShellScript(task.userCommands[1], 0) + w.runShellScript(task.checkScript, 0); got != task.wantOutput {
				t.Errorf("got:\n%s\nwant:\n%s", got, task.wantOutput)
			}
		})
	}
}

// runShellScript runs a shell script in which the command millrace is available. It checks the exit status, and returns
// the output.
func (w *workspace) runShellScript(script string, status int) string {
	w.Helper()
	cmd := w.newCommand()
	cmd.Path, cmd.Args = "/bin/sh", []string{"sh", "-ec", `millrace() { "$0" "$@"; }; ` + script, cmd.Path}
	got := w.runToExit(cmd)
	if got.exitStatus != status {
		w.Fatalf("%s\nstatus %d, want %d:\n%s%s", script, got.exitStatus, status, got.stdout, got.stderr)
	}
	return got.stdout
}

// startWebsite starts a web server, and sets $SITE. The content of each page is its own path, except for /missing.
func startWebsite(w *workspace) {
	site := httptest.NewServer(http.HandlerFunc(func(to http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/missing" {
			to.WriteHeader(http.StatusNotFound)
		}
		fmt.Fprintln(to, r.URL.Path)
	}))
	w.Cleanup(site.Close)
	w.extraEnv = append(w.extraEnv, "SITE="+site.URL, "no_proxy=*")
}

// skipWithoutNumpy skips the task if python3 lacks numpy.
func skipWithoutNumpy(w *workspace) {
	if err := exec.Command("python3", "-c", "import numpy").Run(); err != nil {
		w.Skipf("SKIPPED: python3 can't import numpy: %v", err)
	}
}

// createTestBucket creates a test bucket, and sets $BUCKET to its URL.
func createTestBucket(w *workspace) {
	b := storetest.NewBucket(w.T, "s3")
	w.extraEnv = append(append(w.extraEnv, b.Env()...), "BUCKET="+strings.TrimSuffix(b.URL(""), "/"))
}

// startPostgres provides a test database, and sets $DATABASE to its URL.
func startPostgres(w *workspace) {
	server, err := testservers.StartPostgres()
	if errors.Is(err, testservers.ErrNotInstalled) {
		w.Skipf("SKIPPED: %v", err)
	} else if err != nil {
		w.Fatal(err)
	}
	w.Cleanup(func() { server.Close() })
	w.extraEnv = append(w.extraEnv, "DATABASE=postgres://postgres@"+server.Address+"/postgres")
}
