package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

// What a command names with ./ goes along once; what it makes, or finds elsewhere, doesn't.
func TestProgramsOfACommand(t *testing.T) {
	folder := t.TempDir()
	t.Chdir(folder)
	for _, name := range []string{"run", "rules", "other"} {
		if err := os.WriteFile(name, []byte(name), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	for command, shell := range map[string]bool{"./run -f './rules' ./made other /bin/sh ./run": false, "cat | ./run >./made; (./rules)": true} {
		u := &uploads{here: folder, known: map[string]uint32{}, taken: map[string]bool{}}
		stage := &pb.Stage{Processor: &pb.Stage_Command{Command: command}, CommandOptions: &pb.CommandOptions{Shell: shell}}
		if err := u.programs(stage); err != nil {
			t.Fatal(err)
		}
		if len(u.files) != 2 || u.files[0].GetName() != "run" || u.files[1].GetName() != "rules" || !u.files[1].GetProgram() || u.bytes() != 8 {
			t.Errorf("%s: %v", command, u.files)
		}
	}
	u := &uploads{here: filepath.Join(folder, "below"), taken: map[string]bool{}}
	if err := u.programs(&pb.Stage{Processor: &pb.Stage_Command{Command: "../run"}}); err != nil {
		t.Errorf("it is not there: %v", err)
	}
	if err := u.program(filepath.Join(folder, "run")); err == nil || !strings.Contains(err.Error(), "from a folder that contains it") {
		t.Errorf("a program above the working directory: %v", err)
	}
}
