package agent

import "time"

// SetDataConnClock replaces the clock by which transfers are given up. Call it before the worker attaches.
func (a *Agent) SetDataConnClock(now func() time.Time) { a.dataConn.Now = now }
