package jobspec

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/needs"
)

func startsProcess(s *pb.Stage) bool { return s.GetCommand() != "" || s.GetPython() != "" }
func runsUsersCode(s *pb.Stage) bool { return startsProcess(s) || s.GetFunction() != "" }

// rate checks a job's rate.
func (c *checker) rate(spec *pb.JobSpec) {
	switch rate := spec.GetLimits().GetRate(); {
	case rate == "":
	case needs.Interval(rate) == 0:
		c.add("limits.rate", "is "+quoted(rate), needs.RateHint)
	case !slices.ContainsFunc(Stages(spec), runsUsersCode):
		c.add("limits.rate", "applies only to programs and functions", "leave it out")
	}
}

// stageLabels rejects a label of a stage that contradicts the job's.
func (c *checker) stageLabels(spec *pb.JobSpec) {
	for _, stage := range Stages(spec) {
		for _, name := range slices.Sorted(maps.Keys(stage.GetLabels())) {
			if value, has := spec.GetLabels()[name]; has && value != stage.GetLabels()[name] {
				c.add(join("labels", name), "has another value in a stage", "no worker has both; give the label only to the stages")
			}
		}
	}
}

// needs checks the cores, GPUs, labels and environment that a stage asks for.
func (c *checker) needs(at string, stage *pb.Stage) {
	switch gpus := stage.GetGpus(); {
	case gpus != 0 && !startsProcess(stage):
		c.add(at+".gpus", "applies only to programs and Python functions", "leave it out")
	case gpus > 1 && gpus != math.Trunc(gpus):
		c.add(at+".gpus", fmt.Sprint("is ", gpus), "give a whole number, or a share of one GPU such as 0.5")
	}
	if stage.GetCpus() != 0 && !runsUsersCode(stage) {
		c.add(at+".cpus", "applies only to programs and functions", "leave it out; --slots limits the cores of queries")
	}
	if len(stage.GetLabels()) > 0 && !runsUsersCode(stage) {
		c.add(at+".labels", "apply only to programs and functions", "give them to the whole job")
	}
	python := stage.GetPythonOptions()
	at += ".python_options"
	c.variables(at, python.GetEnv())
	c.exclusive("keep one", presence{at + ".environment", python.GetEnvironment() != ""}, presence{at + ".interpreter", python.GetInterpreter() != ""})
}

// variables checks the environment variables of a program or a Python function.
func (c *checker) variables(at string, env map[string]string) {
	for _, name := range slices.Sorted(maps.Keys(env)) {
		if strings.Contains(name, "=") {
			c.add(join(at+".env", name), "has = in its name", "a name without it")
		}
	}
}
