package cli

import (
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestList_FirstPageIncludesOlderLiveJobs(t *testing.T) {
	c := newWorkspace(t, nil).startCluster()
	c.extraEnv = c.clientCommand().Env
	var ids []string
	for range 3 {
		ids = append(ids, strings.TrimSpace(c.mustStdout(c.run("", c.splitArgs("submit -q --command 'echo {}' ::: 1")...))))
	}
	c.mustStdout(c.run("", "cancel", ids[1], ids[2]))

	for flags, want := range map[string][]string{"-n 1": {ids[2], ids[0]}, "-n 1 --skip 1": {ids[1]}} {
		listed := &pb.ListJobsResponse{}
		c.decodeProtoJSON(c.mustStdout(c.run("", c.splitArgs("list --json "+flags)...)), listed)
		if !slices.EqualFunc(listed.Jobs, want, func(job *pb.Job, id string) bool { return job.Id == id }) {
			t.Errorf("list %s: got %v, want %v", flags, listed.Jobs, want)
		}
	}
}
