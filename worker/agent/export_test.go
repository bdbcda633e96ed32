package agent

import "time"

// SetLinkClock replaces the clock by which transfers are given up. Call it before the worker attaches.
func (a *Agent) SetLinkClock(now func() time.Time) { a.storeRouter.dataLink.Now = now }
