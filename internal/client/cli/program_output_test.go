package cli

import "testing"

// parameterSweepFiles are programs that print the same result in three ways, and print nothing for the value 3.
var parameterSweepFiles = map[string]string{
	"json.sh":   `[ $1 = 3 ] || printf '{\n  "id": "007",\n  "score": %s.50\n}\n' $1`,
	"csv.sh":    `echo id,score; [ $1 = 3 ] || echo 007,$1.50`,
	"number.sh": `[ $1 = 3 ] || echo $1.50`,
	"flaky.sh":  `[ $1 = 1 -o -e fixed ] && sh csv.sh $1`,
	"a.txt":     "x\ny\n", "b.txt": "z", "rows.csv": "k,v\n007,a\n", "rows.json": `{"k":1.50,"v":"a"}`,
}

func TestProgramOutput_OfParameterSweepFormsOneTable(t *testing.T) {
	w := newWorkspace(t, parameterSweepFiles)
	const table = "1,2,id,score\n1,s,007,1.50\n2,s,007,2.50\n"
	for name, want := range map[string]string{"json": table, "csv": table, "number": "1,2,line\n1,s,1.50\n2,s,2.50\n"} {
		w.want(w.runProgram("sh "+name+".sh {1} {2}", "--tag", "-o", name+".csv", ":::", "1", "2", "3", ":::", "s"), 0, "")
		w.wantFileContent(name+".csv", want)
	}
	w.want(w.runProgram("sh json.sh", "-o", "plain.tsv", ":::", "1", "2"), 0, "")
	w.wantFileContent("plain.tsv", "id\tscore\n007\t1.50\n007\t2.50\n")
	w.want(w.runProgram("echo {},a", "--command-output", "csv", ":::", "1", "2"), 0, "1,a\n2,a\n")
	w.want(w.runProgram("cat", "rows.json", "-o", "named", "--output-name", "{stem}.csv"), 0, "")
	w.wantFileContent("named/rows.csv", "k,v\n1.50,a\n")
}

func TestProgramOutput_ProvenHeaderMayEqualInputValue(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "item,n\napples,3\ntotal,3\n", "b.csv": "item,n\napples,30\n"})
	const program = `awk -F, '/apples/ {print "total"; print $2}'`
	w.want(w.runProgram(program, "a.csv", "b.csv", "--command-output", "csv", "--sql", "SELECT sum(total) n FROM input"), 0, "n\n33\n")
}

func TestProgramOutput_InputRecordIsNotTakenAsHeader(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a.csv": "name,city\nann,rome\nbob,oslo\n", "b.csv": "name,city\nann,rome\ncy,bern\n"})
	const rows = "ann,rome\nbob,oslo\nann,rome\ncy,bern\n"
	for command, want := range map[string]string{
		"tail -n +2": rows, "grep -v name {}": rows, "cat": "name,city\n" + rows, "cat {}": "name,city\n" + rows,
		"sed s/name/who/": "who,city\n" + rows,
	} {
		w.want(w.runProgram(command, "a.csv", "b.csv", "--overwrite", "-o", "out.csv"), 0, "")
		w.wantFileContent("out.csv", want)
	}
}

func TestProgramOutput_MayHaveColumnNamedLine(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"l.csv": "file,line\na.go,7\nb.go,7\nb.go,120\n"})
	const job = `run --command 'cat {}' l.csv --sql "SELECT count(*) n FROM input WHERE line = '7'"`
	w.want(w.runLine(job), 0, "n\n2\n")
	w.want(w.runLine(job+" --incremental --key k"), 1, "", "can't detect the format")
	w.writeFile("kept.yaml", `{source: {files: [l.csv]}, stages: [{name: kept, command: cat}, {reads: input, sql: "SELECT count(*) n FROM kept, input"}]}`)
	w.want(w.runLine("run kept.yaml"), 0, "n\n12\n", "a kept table reads the program's output as lines")
}

func TestProgramOutput_FormatIsDecidedByAllInvocations(t *testing.T) {
	w := newInProcessWorkspace(t, map[string]string{"a.txt": "k,v\n1,x\n", "none.txt": "k,v\n", "plain.txt": "hi\n"})
	const record, lines = `{"k":1,"v":"x"}` + "\n", `{"line":"k,v"}` + "\n" + `{"line":"1,x"}` + "\n" + `{"line":"hi"}` + "\n"
	for _, reader := range []string{"--output-format json", "--command cat --command-format json"} {
		w.want(w.runLine("run --batch 1files a.txt none.txt --command cat "+reader), 0, record)
		w.want(w.runLine("run --batch 1files a.txt plain.txt --command cat "+reader), 0, lines, "every invocation is read as lines")
	}
}

func TestProgramOutput_TableGrowsOnRetryAndIncrementalRun(t *testing.T) {
	w := newWorkspace(t, parameterSweepFiles)
	const first, second = "1,id,score\n1,007,1.50\n", "2,007,2.50\n"
	w.want(w.runProgram("sh flaky.sh", "--tag", "-o", "retried.csv", ":::", "1", "2"), 1, "", "1 invocation failed")
	w.wantFileContent("retried.csv", first)
	w.writeFile("fixed", "")
	w.want(w.run("", "retry"), 0, "")
	w.wantFileContent("retried.csv", first+second)
	for _, value := range []string{"1", "3", "2"} {
		w.want(w.runProgram("sh json.sh", "--tag", "--incremental", "--key", "k", "-o", "grown.csv", ":::", value), 0, "")
	}
	w.wantFileContent("grown.csv", first+second)
}

func TestProgramOutput_IsTaggedForEveryKindOfItem(t *testing.T) {
	w := newWorkspace(t, parameterSweepFiles)
	w.want(w.runProgram("sh csv.sh", "--tag", ":::", "1", ":::", "s"), 0, "1 s\tid,score\n1 s\t007,1.50\n")
	w.want(w.runProgram("cat", "--tag", "--batch", "1/1", "a.txt", "b.txt"), 0, "a.txt\tx\na.txt\ty\nb.txt\tz")
	for _, c := range []struct{ command, flag, file, want string }{
		{"cat", "--each-line=false", "b.txt", "filename,line\nb.txt,z\n"},
		{"cat {}", "--each-line=false", "b.txt", "filename,line\nb.txt,z\n"},
		{"echo {}!", "--each-line", "b.txt", "1,line\nz,z!\n"},
		{"echo {v}", "--each-line", "rows.csv", "k,v,line\n007,a,a\n"},
		{"echo {v}", "--each-line", "rows.json", "k,v,line\n1.50,a,a\n"},
	} {
		w.want(w.runProgram(c.command, "--tag", "--output-format", "csv", c.flag, c.file), 0, c.want)
	}
	w.want(w.runProgram("cat", "--tag", "-"), 2, "", "--tag needs a file or values")
	w.want(w.runProgram("cat", "--tag", "--batch", "2files", "a.txt"), 2, "", "leave out --batch")
}

func TestProgramOutput_FilterAllowsPartialResult(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, parameterSweepFiles)
	const filter = "SELECT nullif(input.id, '') AS id FROM input WHERE score > 1"
	for _, query := range []string{
		"SELECT geometric_mean(score) FROM input", "SELECT lag(id) OVER () FROM input", "SELECT DISTINCT id FROM input",
		"FROM input WHERE score = (SELECT max(score) FROM input)",
	} {
		w.want(w.runProgram("sh flaky.sh", "--sql", query, ":::", "1", "2"), 1, "", "combines the results")
	}
	w.want(w.runProgram("sh flaky.sh", "--sql", filter, "-o", "all.csv", ":::", "1", "2"), 1, "", "1 invocation failed")
	w.wantFileContent("all.csv", "id\n007\n")
	w.writeFile("fixed", "")
	w.want(w.run("", "retry"), 0, "")
	w.wantFileContent("all.csv", "id\n007\n007\n")

	w.want(w.runProgram("sh json.sh", "--sql", filter, "-o", "each", "--output-name", "{}.csv", "--skip-existing", ":::", "1", "3"), 0, "")
	w.wantFileContent("each/1.csv", "id\n007\n")
	w.wantFileContent("each/3.csv", "")
}

func TestProgramOutput_ReachesLaterStepsAsRecords(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, parameterSweepFiles)
	then := func(program string, step ...string) commandResult {
		return w.runProgram(program, append(step, ":::", "1", "2", "3")...)
	}
	for _, program := range []string{"sh json.sh", "sh csv.sh"} {
		w.want(then(program, "--sql", "SELECT id, avg(score) AS line FROM input GROUP BY id"), 0, "id,line\n007,2.0\n")
		w.want(then(program, "--columns", "id TEXT, score DECIMAL(4,2)", "--sql", "SELECT sum(score) n FROM input"), 0, "n\n4.00\n")
	}
	w.want(then("sh json.sh", "--sql", "SELECT score FROM input LIMIT 2"), 0, "score\n1.5\n2.5\n")
	w.want(then("sh json.sh", "--command", "echo {score}", "--each-line"), 0, "1.50\n2.50\n")
	w.want(then("sh csv.sh", "--sql", "SELECT count(line) n FROM input"), 1, "", "--command-output")
	w.want(then("sh csv.sh", "--command-output", "lines", "--sql", "SELECT count(*) n FROM input"), 0, "n\n5\n")
	w.want(then("sh csv.sh", "--sql", "SELECT sum(score) FROM input", "--incremental", "--key", "k"), 1, "", "--columns")
	w.want(then("true", "--sql", "SELECT count(*) n FROM input"), 0, "n\n0\n")
	w.want(w.runProgram("cat", "--sql", "SELECT count(*) n FROM batch", "a.txt", "b.txt"), 0, "n\n2\n1\n")
	w.want(w.run("", "run", "-q", `SELECT "1" * 2 AS n, "2" FROM input`, ":::", "1", "2", ":::", "007"), 0, "n,2\n2,007\n4,007\n")
}
