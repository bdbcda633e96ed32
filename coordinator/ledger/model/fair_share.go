package model

// FairShareAllows reports whether a user may take the requested amount of a resource. userHeld is the amount that the
// user already holds, and totalHeld is the amount that all users hold together.
//
// A user may hold at most as much as would remain free. One greedy user leaves half of the capacity free, and two
// leave a third, so a newcomer finds room (the dynamic threshold of Choudhury and Hahne, IEEE/ACM Transactions on
// Networking 6(2), 1998, with a factor of 1).
func FairShareAllows(userHeld, totalHeld, requested, capacity int64) bool {
	free := capacity - totalHeld - requested
	return free >= 0 && (userHeld == 0 || userHeld+requested <= free)
}
