package view

import (
	"encoding/json"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
)

// ClusterSnapshot is the state of a cluster at one moment.
type ClusterSnapshot struct {
	ActiveJobs []*pb.Job // the jobs that have not ended
	Workers    *pb.ListWorkersResponse
}

// MarshalJSON encodes one object with the fields of ListJobsResponse and of ListWorkersResponse.
func (c ClusterSnapshot) MarshalJSON() ([]byte, error) {
	var fields map[string]json.RawMessage
	for _, m := range []proto.Message{&pb.ListJobsResponse{Jobs: c.ActiveJobs}, c.Workers} {
		data, err := protoJSONOptions.Marshal(m)
		if err != nil {
			return nil, err
		}
		if err := json.Unmarshal(data, &fields); err != nil {
			return nil, err
		}
	}
	return json.Marshal(fields)
}

// Write writes a summary line, a table of jobs and a table of workers. The parameters width and height
// give the screen's size, in characters and lines. A value of 0 means no limit.
func (c ClusterSnapshot) Write(to io.Writer, now time.Time, width, height int) error {
	if _, err := fmt.Fprintf(to, "%s\n\n", c.FormatLoad()); err != nil {
		return err
	}

	jobs := c.ActiveJobs
	workers := c.Workers.GetWorkers()
	slow := formatSlowJobs(jobs, width)
	if height > 0 {
		// Each table gets half of the lines. If one table needs fewer, the other gets the rest.
		const otherLines = 7 // the summary line, table headers, empty lines and the cursor's line
		freeLines := max(height-otherLines-len(slow), 2)
		forJobs := max(freeLines/2, freeLines-len(workers))
		jobs = jobs[:min(len(jobs), forJobs)]
		workers = workers[:min(len(workers), freeLines-len(jobs))]
	}

	if err := JobTable(jobs, now).Write(to, width); err != nil {
		return err
	}
	if _, err := fmt.Fprintln(to, strings.Join(slow, "")); err != nil {
		return err
	}
	return workerUsageTable(workers).Write(to, width)
}

// FormatLoad returns one line that says how busy the cluster is: its jobs, ready workers and busy slots.
func (c ClusterSnapshot) FormatLoad() string {
	ready := 0
	slots := uint32(0)
	running := uint32(0)
	for _, w := range c.Workers.GetWorkers() {
		if w.GetState() == pb.WorkerState_WORKER_STATE_READY {
			ready++
			slots += w.GetSlots()
		}
		running += w.GetRunning()
	}
	return fmt.Sprintf("%s, %d of %s ready, %d of %s busy, %s wanted", FormatCount(int64(len(c.ActiveJobs)), "job", "jobs"),
		ready, FormatCount(int64(len(c.Workers.GetWorkers())), "worker", "workers"), running, FormatCount(int64(slots), "slot", "slots"),
		FormatCount(int64(c.Workers.GetWantedWorkers()), "worker", "workers"))
}

// CoordinatorStatus holds one coordinator's response to a DescribeCoordinator request: its state, or the
// request's error.
type CoordinatorStatus struct {
	Address string
	State   *pb.DescribeCoordinatorResponse // nil if there is an error
	Error   string
}

// MarshalJSON encodes the address, with either the state or the error.
func (c CoordinatorStatus) MarshalJSON() ([]byte, error) {
	if c.State == nil {
		return json.Marshal(map[string]any{"address": c.Address, "error": c.Error})
	}
	return json.Marshal(map[string]any{"address": c.Address, "state": JSONMessage{c.State}})
}

// CoordinatorTable returns a table with each coordinator's address, role (leader or standby), term and
// version.
func CoordinatorTable(coordinators []CoordinatorStatus) *Table {
	t := &Table{Columns: []Column{
		{Title: "ADDRESS"}, {Title: "STATE"}, {Title: "TERM", AlignRight: true}, {Title: "VERSION"}, {Title: "WHY"},
	}}
	for _, c := range coordinators {
		role := "standby"
		why := c.State.GetReason()
		if c.State == nil {
			role = "unknown"
			why = c.Error
		} else if c.State.GetIsLeader() {
			role = "leader"
		}
		t.AddRow(c.Address, role, strconv.FormatUint(c.State.GetTerm(), 10), c.State.GetVersion(), why)
	}
	return t
}
