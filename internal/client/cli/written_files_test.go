package cli

import (
	"strings"
	"testing"
)

const copyWithIndex = "cp {} {out}; wc -c <{} >{out}.idx"

func TestOutCompanions_AreDeliveredWithTheOutput(t *testing.T) {
	w := newWorkspace(t, fileContents{"a.txt": "data\n"})
	for folder, flag := range map[string]string{"out": "--shell", "over": "--overwrite", "skip": "--skip-existing"} {
		w.want(w.runProgram(copyWithIndex, "--shell", "a.txt", "--output-name", "{stem}.bam", "-o", folder+"/", flag), 0, "")
		w.wantFileContent(folder+"/a.bam", "data\n")
		w.wantFileContent(folder+"/a.bam.idx", "5\n")
	}

	w.want(w.runLine("run -q a.txt --command 'split -b3 {} {out}/' --command 'tee {out} {out}.2' -o parts/ --output-name {stem}"), 0, "")
	w.wantFileContent("parts/a/aa.2", "dat")
}

func TestOutCompanions_AreDeliveredWithAHiddenOutput(t *testing.T) {
	w := newWorkspace(t, fileContents{".env": "data\n"})
	w.want(w.runProgram(copyWithIndex, "--shell", ".env", "--output-name", "{name}", "-o", "out/"), 0, "")
	w.wantFileContent("out/.env.idx", "5\n")
}

func TestIntermediateFile_MustNotHoldTheOnlyResult(t *testing.T) {
	w := newWorkspace(t, fileContents{"a.txt": "data\n"})
	run := func(script string) commandResult {
		return w.run("", "run", "-q", "--shell", "--retries", "0", "--command", "cp {} {out}", "--command", script, "a.txt")
	}
	for _, script := range []string{"sort {} >{.}.sorted", "gzip {}", "echo more >>{}"} {
		w.want(run(script), 1, "", "printed nothing", "remove them in the command")
	}
	for _, script := range []string{"test -s {}", "mv {} kept", "sort {} >{.}.sorted; mv {.}.sorted kept"} {
		w.want(run(script), 0, "")
	}
	w.want(run("sort {} >{.}.sorted; cat {.}.sorted"), 0, "data\n")
}

func TestOutCompanions_NeverStayStale(t *testing.T) {
	w := newWorkspace(t, fileContents{"a.txt": "data\n", "skip/a.bam.idx": "stale\n"})
	run := func(flags string) commandResult {
		return w.runProgram(copyWithIndex, w.splitArgs("--shell a.txt --output-name {stem}.bam "+flags)...)
	}
	w.want(run("-o skip/ --skip-existing"), 1, "", "already holds a.bam.idx")
	w.changeFiles("test ! -e skip/a.bam")

	w.want(run("-o out/ --incremental"), 0, "")
	w.writeFile("a.txt", "other data\n")
	w.want(run("-o out/ --incremental"), 0, "")
	w.wantFileContent("out/a.bam", "other data\n")
	w.wantFileContent("out/a.bam.idx", "11\n")
}

func TestOutCompanions_FailTheInvocationIfTheyWouldBeLost(t *testing.T) {
	w := newWorkspace(t, fileContents{"a.txt": "data\n"})
	named := w.splitArgs("--shell a.txt --retries 0 --output-name {stem}.bam -o out/")
	chained := w.splitArgs("--shell a.txt --retries 0 --command 'cat {}'")
	w.want(w.runProgram(copyWithIndex, chained...), 1, "", ".idx", "--output-name", "remove it in the command")
	w.want(w.runProgram("cp {} {out}; cp {} {out.}.bai", named...), 1, "", "a.bai", "{out}/NAME")
	w.want(w.runProgram("cp {} {out}; ln -s /etc/passwd {out}.idx", named...), 1, "", "a link")

	w.want(w.runProgram(copyWithIndex+"; rm {out}.idx", chained...), 0, "data\n")
	w.want(w.runProgram("cp {} {out}; mkdir {out}.tmp; touch {out//}/.lock scratch", chained...), 0, "data\n")
}

func TestUploadedInput_MustNotBeEditedOrWrittenBeside(t *testing.T) {
	c := startDefaultCluster(t, fileContents{"a.txt": "data\n", "job.sh": `touch scratch a.log; cat "$1"`})
	submit := func(command string, flags ...string) commandResult {
		return c.run("", append(strings.Fields("submit -q --wait --upload a.txt --command"), append([]string{command}, flags...)...)...)
	}
	c.want(submit("sort {} > {.}.sorted", "--shell"), 1, "", "a.sorted", "remove it in the command")
	c.want(submit("sed -i s/data/new/ {}"), 1, "", "edited its input")
	c.want(submit("printf x 1<>{}; echo done", "--shell"), 1, "", "edited its input")
	c.wantFileContent("a.txt", "data\n")

	for _, script := range []string{"sort {}", "sort {} >{.}.sorted; cat {.}.sorted; rm {.}.sorted", "sh job.sh {}"} {
		c.want(submit(script, "--shell"), 0, "data\n")
	}
	c.want(submit("mv {} {out}", "--command", "cat {}"), 0, "data\n")
}

func TestOutCompanions_AreDeliveredToBucket(t *testing.T) {
	forEachBucketEmulator(t, func(w bucketWorkspace) {
		run := func(input, folder string, flags ...string) commandResult {
			return w.runProgram(copyWithIndex, append(flags, "--shell", input, "--output-name", "{stem}.bam", "-o", w.bucket.URL(folder))...)
		}
		w.want(run("a.txt", "out/"), 0, "")
		w.wantCommittedLines("out/", "2 a")
		w.want(run("a.txt", "skip/", "--skip-existing"), 0, "")
		w.wantObjectKeys("skip/", "skip/a.bam", "skip/a.bam.idx")

		w.bucket.Put("skip/b.bam.idx", "stale")
		w.want(run("b.txt", "skip/", "--skip-existing"), 1, "", "already holds b.bam.idx")
	})
}
