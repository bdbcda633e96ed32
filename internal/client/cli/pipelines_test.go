package cli

import (
	"os/exec"
	"testing"
)

func TestPipelines_FailureAnywhereFailsTheInvocation(t *testing.T) {
	w := newWorkspace(t, fileContents{"in/x.txt": "good\n"})
	w.changeFiles("seq 100000 | gzip >a.gz; head -c 50000 a.gz >b.gz")
	w.want(w.runProgram("zcat {} | wc -l", "--shell", "a.gz", "b.gz"), 1, "100000\n", "pipeline in which zcat", "status 1", "|| true")

	save := w.splitArgs("--shell in --output-name {name} -o out/")
	w.want(w.runProgram("cat {} | sort", save...), 0, "")
	w.want(w.runProgram("caat {} | sort", append(save, "--overwrite")...), 1, "", "caat", "not found")
	w.wantFileContent("out/x.txt", "good\n")

	w.want(w.runProgram("sh -c 'cat {} missing | sort'", "--retries=0", "in"), 1, "", "pipeline in which cat")
	w.want(w.runProgram("sh -c {}", "--retries=0", ":::", "false | cat"), 1, "", "pipeline in which false")
	w.want(w.runProgram("cat {} missing | sort", "--shell=bash", "--retries=0", "in"), 1, "", "|| true")
	w.want(w.runProgram("cat {} missing | sort || true", "--shell", "in"), 0, "good\n")
}

func TestPipelines_PythonFailsUnlessItsReaderStopped(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	w := newWorkspace(t, fileContents{"in/x.txt": "good\n"})
	w.want(w.runProgram(`python3 -c "import os; print(1, flush=True); os._exit(3)" | sort`, "--shell", "in"), 1, "", "status 3")
	w.want(w.runProgram(`python3 -c "while True: print(1)" | head -1`, "--shell", "in"), 0, "1\n")
}

func TestPipelines_FailureInMapperFailsTheJob(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, fileContents{"in/x.txt": "good\n"})
	w.want(w.runLine("run -q --mapper 'false | cat' in"), 1, "", "pipeline in which false")
}

func TestPipelines_EarlyExitAndNoMatchSucceed(t *testing.T) {
	w := newWorkspace(t, nil)
	w.changeFiles("seq 1000000 >n.txt")
	for _, shell := range []string{"--shell", "--shell=bash"} {
		w.want(w.runProgram("sort {} | head -1", shell, "n.txt"), 0, "1\n")
		w.want(w.runProgram("grep x {} | wc -l", shell, "n.txt"), 0, "0\n")
		w.want(w.runProgram("cp {} missing/; echo done", shell, "n.txt"), 0, "done\n")
	}
}
