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

// Cluster is the state of a cluster at one moment.
type Cluster struct {
	Jobs    []*pb.Job // the jobs that have not ended
	Workers *pb.ListWorkersResponse
}

// MarshalJSON encodes one object with the fields of ListJobsResponse and of ListWorkersResponse.
func (c Cluster) MarshalJSON() ([]byte, error) {
	var fields map[string]json.RawMessage
	for _, m := range []proto.Message{&pb.ListJobsResponse{Jobs: c.Jobs}, c.Workers} {
		data, err := protocolJSON.Marshal(m)
		if err == nil {
			err = json.Unmarshal(data, &fields)
		}
		if err != nil {
			return nil, err
		}
	}
	return json.Marshal(fields)
}

// Write writes a summary line, a table of jobs and a table of workers. The parameters width and height
// give the screen's size, in characters and lines. A value of 0 means no limit.
func (c Cluster) Write(to io.Writer, now time.Time, width, height int) error {
	if _, err := fmt.Fprintf(to, "%s\n\n", c.LoadLine()); err != nil {
		return err
	}
	jobs := c.Jobs
	workers := c.Workers.GetWorkers()
	slow := slowJobs(jobs, width)
	if height > 0 {
		// Each table gets half of the lines. If one table needs fewer, the other gets the rest.
		const otherLines = 7 // the summary line, table headers, empty lines and the cursor's line
		room := max(height-otherLines-len(slow), 2)
		forJobs := max(room/2, room-len(workers))
		jobs = jobs[:min(len(jobs), forJobs)]
		workers = workers[:min(len(workers), room-len(jobs))]
	}
	if err := JobTable(jobs, now).Write(to, width); err != nil {
		return err
	}
	if _, err := fmt.Fprintln(to, strings.Join(slow, "")); err != nil {
		return err
	}
	return usageTable(workers).Write(to, width)
}

// LoadLine returns one line that says how busy the cluster is: its jobs, ready workers and busy slots.
func (c Cluster) LoadLine() string {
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
	return fmt.Sprintf("%s, %d of %s ready, %d of %s busy, %s wanted", Count(int64(len(c.Jobs)), "job", "jobs"),
		ready, Count(int64(len(c.Workers.GetWorkers())), "worker", "workers"), running, Count(int64(slots), "slot", "slots"),
		Count(int64(c.Workers.GetWantedWorkers()), "worker", "workers"))
}

// Coordinator holds one coordinator's answer to a DescribeCoordinator request: its state, or the
// request's error.
type Coordinator struct {
	Address string
	State   *pb.DescribeCoordinatorResponse // nil if there is an error
	Error   string
}

// MarshalJSON encodes the address, with either the state or the error.
func (c Coordinator) MarshalJSON() ([]byte, error) {
	if c.State == nil {
		return json.Marshal(map[string]any{"address": c.Address, "error": c.Error})
	}
	return json.Marshal(map[string]any{"address": c.Address, "state": Message{c.State}})
}

// CoordinatorTable returns a table with each coordinator's address, role (leader or standby), term and
// version.
func CoordinatorTable(coordinators []Coordinator) *Table {
	t := &Table{Columns: []Column{{Title: "ADDRESS"}, {Title: "STATE"}, {Title: "TERM", Right: true}, {Title: "VERSION"}, {Title: "WHY"}}}
	for _, c := range coordinators {
		role := "standby"
		why := c.State.GetReason()
		if c.State == nil {
			role = "unknown"
			why = c.Error
		} else if c.State.GetIsLeader() {
			role = "leader"
		}
		t.Add(c.Address, role, strconv.FormatUint(c.State.GetTerm(), 10), c.State.GetVersion(), why)
	}
	return t
}
