package cli

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// changeFiles runs a shell script that changes the input. The script can call `old FILE` to backdate a file, so that a
// job regards the file as completely written.
func (w *workspace) changeFiles(script string) {
	w.Helper()
	cmd := exec.Command("sh", "-ec", "old() { touch -t 202001010000 $1; }; mkdir -p in; "+script)
	cmd.Dir = w.dir
	if out, err := cmd.CombinedOutput(); err != nil {
		w.Fatalf("%s: %v\n%s", script, err, out)
	}
}

// runWhileTouchingFile runs a command while a file seems to be still written.
func (w *workspace) runWhileTouchingFile(name, command string) commandResult {
	defer longtest.KeepTouchingFiles(filepath.Join(w.dir, name))()
	return w.runLine(command)
}

// Each step consists of a change to the input, and the rows that the next run prints.
func TestIncremental_ReadsNewRecordsOnce(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	t.Parallel()
	steps := [][2]string{
		{`printf 'k,v\n1,a\n2,"b\n' >in/log; : >in/empty`, "1"},
		{`printf 'c"\n3,d' >>in/log`, "2"},
		{`old in/log`, "3"},
		{`printf '\n4,e\n' >>in/log; cp in/log in/log.1; printf 'k,v\n5,f\n' >in/log`, "5 4"},
		{`echo 6,g >>in/log.1; mv in/log.1 in/log.2; gzip in/log.2; mv in/log in/log.1; echo k,v >in/log`, "6"},
		{`cp -R in copy; rm -r in; ln -s copy in; echo 7,h >>in/log`, "7"},
	}
	for name, job := range map[string]string{
		"query":   `"SELECT k FROM 'in/*'"`,
		"program": `--batch 1 --command 'sed -n "1d; s/,.*//p"' in`,
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorkspace(t, nil)
			for _, step := range steps {
				w.changeFiles(step[0])
				written := "in/log"
				if step[0] == "old in/log" {
					written = "none"
				}
				got := w.runWhileTouchingFile(written, "run --incremental --key k --format csv "+job)
				if rows := strings.Fields(strings.TrimPrefix(got.stdout, "k\n")); got.exitStatus != 0 || strings.Join(rows, " ") != step[1] {
					t.Fatalf("after %s: %+v, want %s", step[0], got, step[1])
				}
			}
		})
	}
}

func TestIncremental_InputMayGrowWhileRead(t *testing.T) {
	w := newWorkspace(t, map[string]string{"log": "a\nb\n"})
	args := w.splitArgs(`run --incremental --key k --slots 1 --batch 1 --shell --command 'read x; echo $x; echo $x$x >>log' log`)
	w.want(w.run("", args...), 0, "a\nb\n")
	w.want(w.run("", args...), 0, "aa\nbb\n")
}

// Each case runs a job, changes the input, and runs the job again to get a note. The test then tries each fix that
// the note suggests, and compares the sorted output with the given lines.
func TestIncremental_FileNotesHaveWorkingRemedies(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	const (
		rows     = "'SELECT n FROM input' in"
		replaced = `printf 'n,d\n2,\n' >in/a.csv`
		named    = "--command 'cut -c1' --output-name {dir}/{stem}.csv "
	)
	for _, c := range []struct {
		kind                  *note.Kind
		first, change, second string
		remedies              []string
	}{
		{note.RenamedFiles, rows, "mv in/a.csv in/b.csv", rows, nil},
		{note.MayRepeat, rows, "mv in/a.csv in/b.csv; old in/b.csv", rows, []string{"1 1", "1"}},
		{note.WaitingInput, rows, "gzip <in/a.csv >in/a.csv.gz", rows, nil},
		{note.BrokenLinks, rows, "ln -s none in/b.csv", rows, nil},
		{note.ChangedReplaceable, rows, replaced, rows, []string{"2", "1 2", "1", "2"}},
		{note.ChangedFiles, rows, replaced + "; rm out/part*", rows, []string{"2", "", "2"}},
		{note.ReplacedRuns, rows, replaced, rows + " --if-changed replace", nil},
		{note.SkippedChanged, rows, replaced, rows + " --if-changed skip", nil},
		{note.GrownReplaceable, "--command 'cut -c1' in", "echo 2, >>in/a.csv", "--command 'cut -c1' in", []string{"1 2", "1 2", "1 1 2", "1"}},
		{note.GrownFiles, "--command 'cut -c1' in", "echo 2, >>in/a.csv; rm out/part*", "--command 'cut -c1' in", []string{"2", "1 2", ""}},
		{note.ChangedInTotals, "'SELECT sum(n) n FROM input' in", replaced, "'SELECT sum(n) n FROM input' in", []string{"1", "2"}},
		{note.InputsDiffer, rows, replaced + "; mv in in2", rows + "2", []string{"1 2"}},
		{note.DirMoved, named + "in", replaced + "; mkdir other", named + "in other", []string{"1", "2"}},
		{note.OutputNameTaken, named + "in", "echo 2 >in/a.txt; rm in/a.csv", named + "in", []string{"1"}},
		{note.TypeChanged, rows, "echo 2.5, >>in/a.csv", rows, []string{"1 2.5", "1.0 2.5"}},
		{note.DateOrderChanged, "'SELECT month(d) n FROM input' in --csv-date-format %d/%m/%Y",
			"echo 2,03/14/2026 >>in/a.csv", "'SELECT month(d) n FROM input' in", []string{"3 4", "3 3"}},
	} {
		for i := range max(len(c.remedies), 1) {
			t.Run(c.kind.Name, func(t *testing.T) {
				w := newInProcessWorkspace(t, map[string]string{"in/a.csv": "n,d\n1,03/04/2026\n"})
				w.want(w.run("", w.splitArgs("run --incremental -o out/ "+c.first)...), 0, "")
				w.changeFiles(c.change)
				n := w.runAndWantNotes(w.splitArgs("run --incremental -o out/ "+c.second), c.kind)
				if len(n.GetRemedies()) != len(c.remedies) {
					t.Fatalf("the case must follow each remedy of %v", n)
				} else if c.remedies == nil {
					return
				}
				flags := append([]string{"-o", "out/"}, n.GetRemedies()[i].GetFlags()...)
				if n.GetRemedies()[i].GetNeedsValue() {
					flags = []string{"-o", "new/"}
				}
				w.want(w.run("", append(w.splitArgs("run --incremental "+c.second), flags...)...), 0, "")
				w.changeFiles(`got=$(echo $(find out -type f -exec cat {} + | grep -v n | sort)); echo $got; test "$got" = '` + c.remedies[i] + "'")
			})
		}
	}
}

func TestIncremental_ExtendedLastRecordIsChange(t *testing.T) {
	w := newWorkspace(t, nil)
	args := w.splitArgs("run --incremental --key k --batch 1 --command cat in")
	w.changeFiles("printf a >in/log; old in/log")
	w.want(w.run("", args...), 0, "a")
	w.changeFiles("echo b >>in/log")
	w.want(w.run("", args...), 1, "", "1 file that has changed")
}

func TestIncremental_ReadsGrowthOfSkippedFile(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/log": "a\n"})
	const command = "run --incremental --if-changed skip --key k --batch 1 --command cat in"
	w.want(w.runLine(command), 0, "a\n")
	w.writeFile("in/log", "b\nc")
	w.want(w.runWhileTouchingFile("in/log", command), 0, "", "skipped 1 file")
	w.writeFile("in/log", "b\ncd\ne\n")
	w.want(w.runLine(command), 0, "cd\ne\n")
}

func TestIncremental_DecompressedFileIsChange(t *testing.T) {
	longtest.SkipCostly(t)
	for choice, want := range map[string]string{"skip": "", "add": "a\n"} {
		t.Run(choice, func(t *testing.T) {
			w := newWorkspace(t, nil)
			const command = "run --incremental --key k --batch 1 --command cat in"
			w.changeFiles("echo a | gzip >in/log.gz")
			w.want(w.runLine(command), 0, "a\n")
			for _, change := range []string{"gunzip in/log.gz", ":", "gzip -1 in/log", "gunzip in/log.gz"} {
				w.changeFiles(change)
				w.want(w.runLine(command), 1, "", "1 file that has changed")
			}
			w.want(w.runLine(command+" --if-changed "+choice), 0, want)
			w.changeFiles("echo b >>in/log")
			w.want(w.runLine(command), 0, "b\n")
		})
	}
}

// The file is too large for a fingerprint of its middle.
func TestIncremental_NoticesEditInLargeFile(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/large": ""})
	if err := os.Truncate(filepath.Join(w.dir, "in/large"), 1<<30); err != nil {
		t.Fatal(err)
	}
	const command = "run --incremental --key k --command 'echo {}' in"
	w.changeFiles("old in/large")
	w.want(w.runLine(command), 0, "in/large\n")
	w.changeFiles("chmod 400 in/large; chmod 600 in/large")
	w.want(w.runLine(command), 0, "")

	w.changeFiles("printf 9 | dd of=in/large bs=1 seek=300000000 conv=notrunc")
	for range 2 {
		w.want(w.runLine(command), 1, "", "1 file that has changed", "--if-changed skip")
	}
	w.want(w.runLine(command+" --if-changed skip"), 0, "")
	w.want(w.runLine(command), 0, "")
	w.changeFiles("mv in/large in/renamed")
	w.want(w.runLine(command), 0, "")
}

func TestIncremental_WarnsOfMisnamedFiles(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/a": "a\n"})
	if os.WriteFile(filepath.Join(w.dir, "in/\xff"), nil, 0o600) != nil {
		t.Skip("the file system refuses the name")
	}
	w.runAndWantNotes(w.splitArgs("run --incremental --key k --command 'echo {}' in"), note.MisnamedFiles)
}

func TestIncremental_MissingInputIsError(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/a.csv": "n\n1\n"})
	const command = "run --incremental --command cat in/ -o out/"
	w.want(w.runLine(command), 0, "")
	if err := os.RemoveAll(filepath.Join(w.dir, "in")); err != nil {
		t.Fatal(err)
	}
	w.want(w.runLine(command), 1, "", "doesn't exist")
	for _, job := range []string{"--command cat typo/", "--command cat 'typo/*.csv'", "--each-line --command echo typo.txt"} {
		w.want(w.runLine("run --incremental -o new/ "+job), 1, "", "doesn't exist")
	}
}

// Each step consists of a change, the input of the next run, and the lines that the run prints.
func TestIncremental_DetectsOnlyRealRenames(t *testing.T) {
	t.Parallel()
	for name, steps := range map[string][][3]string{
		"compressed in place": {{"echo 1 >in/a", "in", "1\n"}, {"gzip in/a; : >in/a", "in", ""}, {"old in/a.gz", "in", ""}},
		"only unlisted":       {{"echo 1 >in/a", "in/a", "1\n"}, {"seq 2 >in/b", "in/b", "1\n2\n"}, {"mv in/a in/c", "in", ""}},
		"parts one by one":    {{"echo 1 >in/part-1", "in/part-1", "1\n"}, {"echo 2 >in/part-2", "in/part-2", "2\n"}},
		"moved earlier":       {{"echo 1 >in/a", "in", "1\n"}, {"mv in off; mkdir in", "in", ""}, {":", "off", ""}},
		"another partition":   {{"mkdir in/d=1; echo 1 >in/d=1/a", "in", "1\n"}, {"mv in/d=1 in/d=2", "in", "1\n"}},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorkspace(t, nil)
			for _, step := range steps {
				w.changeFiles(step[0])
				w.want(w.runLine("run --incremental --key k --format lines --command cat "+step[1]), 0, step[2])
			}
		})
	}
}

// One job replaces its output, and a second job sums up that output.
func TestIncremental_DownstreamJobDetectsRebuiltInput(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	const rows, totals = "--incremental 'FROM input' in -o middle/", "--incremental 'SELECT k, sum(n) n FROM input GROUP BY k' in -o middle/"
	const ordinary = "'SELECT sum(n) n FROM input' in -o middle/ --overwrite"
	for name, c := range map[string]struct{ first, change, again string }{
		"totals":             {totals, ":", totals},
		"partitions":         {totals + " --partition-by k", ":", totals + " --partition-by k"},
		"one partition":      {rows + "day=1/", ":", rows + "day=1/ --overwrite"},
		"by an ordinary job": {rows, ":", ordinary},
		"ordinary jobs":      {ordinary, ":", ordinary},
		"removed":            {rows, "rm -r middle", rows},
	} {
		for remedy, want := range []string{"n\n12\n", "n\n11\n"} {
			t.Run(name, func(t *testing.T) {
				w := newInProcessWorkspace(t, map[string]string{"in/1.csv": "k,n\na,1\n"})
				second := w.splitArgs("run --incremental 'SELECT sum(n) n FROM input' middle -o out/")
				w.want(w.runLine("run "+c.first), 0, "")
				w.want(w.run("", second...), 0, "")
				w.writeFile("in/2.csv", "k,n\na,10\n")
				w.changeFiles(c.change)
				w.want(w.runLine("run "+c.again), 0, "")
				w.want(w.run("", append(second, w.runAndWantNotes(second, note.InputRebuilt).Remedies[remedy].Flags...)...), 0, "")
				w.want(w.run("", second...), 0, "", "nothing new")
				w.want(w.runLine("run 'FROM input' out"), 0, want)
			})
		}
	}
}

func TestIncremental_DownstreamJobMayDeleteItsInput(t *testing.T) {
	w := newWorkspace(t, nil)
	for i, text := range []string{"", "a\n", "b\n"} {
		w.changeFiles(fmt.Sprintf("rm -f middle/part*; printf '%s' >in/%d", text, i))
		w.want(w.runLine("run --incremental --command cat in -o middle/"), 0, "")
		w.want(w.runLine("run --incremental --key k --command cat middle"), 0, text)
	}
}

func TestIncremental_WaitsForLastRowWithoutNewline(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	const command = "run -q --incremental --key k 'FROM input' in/a.csv"
	w := newWorkspace(t, map[string]string{"in/a.csv": "id,v\n1,10\n2,2"})
	w.want(w.runWhileTouchingFile("in/a.csv", command), 0, "id,v\n1,10\n", "a.csv, may not be completely written")
	w.want(w.runWhileTouchingFile("in/a.csv", command), 0, "", "a.csv, may not be completely written")
	w.writeFile("in/a.csv", "id,v\n1,10\n2,20")
	written := time.Now().Add(-8 * time.Second)
	if err := os.Chtimes(filepath.Join(w.dir, "in/a.csv"), written, written); err != nil {
		t.Fatal(err)
	}
	w.want(w.runLine(command), 0, "id,v\n2,20\n")
	if still := time.Since(written); still < 10*time.Second {
		t.Errorf("the row was read after %v", still)
	}
}

func TestIncremental_FileWithPrefixOfDeletedOneIsNew(t *testing.T) {
	const command = "run --incremental --key k --batch 1 --command cat in"
	w := newWorkspace(t, map[string]string{"in/mon": "a\n"})
	w.want(w.runLine(command), 0, "a\n")
	w.changeFiles("rm in/mon; printf 'a\\nb\\n' >in/tue")
	w.want(w.runLine(command), 0, "a\nb\n")
}

// Each case replaces a file that was read, and says whether the new file may repeat it.
func TestIncremental_RejectsPossibleCopyOfDeletedFile(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	t.Parallel()
	for change, repeats := range map[string]bool{
		"cp mon.csv tue.csv; old tue.csv":                     true,
		"gzip <mon.csv >tue.csv.gz":                           true,
		"tar cf all.tar mon.csv":                              true,
		"tar czf all.tgz mon.csv":                             true,
		"printf 'n\\n2\\n' >mon.csv; tar cf all.tar mon.csv":  false,
		"printf 'n\\n2\\n' >mon.csv; tar czf all.tgz mon.csv": false,
	} {
		for choice, want := range map[string]string{"add": "n\n2\n", "skip": "n\n1\n"} {
			t.Run(choice, func(t *testing.T) {
				const command = "run -q --incremental 'SELECT count(*) n FROM input' in -o out/"
				w := newWorkspace(t, map[string]string{"in/mon.csv": "n\n1\n"})
				w.want(w.runLine(command), 0, "")
				w.changeFiles("cd in; " + change + "; rm mon.csv")
				if repeats {
					for range 2 {
						w.want(w.runLine(command), 1, "", "may duplicate mon.csv")
						w.changeFiles("test ! -e out/_SUCCESS")
					}
					w.want(w.runLine(command+" --if-changed "+choice), 0, "")
				} else {
					want = "n\n2\n"
				}
				w.want(w.runLine(command), 0, "")
				w.changeFiles("test -e out/_SUCCESS")
				w.want(w.runLine("run 'FROM input' out"), 0, want)
			})
		}
	}
}

func TestSuccessMarker_IsUpdatedByRunWithoutNewInput(t *testing.T) {
	const command = "run --incremental --command cat in -o out/"
	w := newWorkspace(t, map[string]string{"in/a": "a\n"})
	w.want(w.runLine(command), 0, "")
	misnamed := filepath.Join(w.dir, "in/\xff")
	if os.WriteFile(misnamed, []byte("b\n"), 0o600) != nil {
		t.Skip("the file system refuses the name")
	}
	w.want(w.runLine(command), 1, "")
	w.changeFiles("test ! -e out/_SUCCESS; rm '" + misnamed + "'")
	w.want(w.runLine(command), 0, "")
	w.changeFiles("test -e out/_SUCCESS")
}
