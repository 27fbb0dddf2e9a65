// Background destruction of objects whose destructor a peer can block, such as file descriptors received from
// a client.
#pragma once

#include <memory>

namespace akv {

// Releases `garbage` on a new thread, so that a blocking destructor delays neither the caller nor other
// garbage. Interruptible waits, such as close() with SO_LINGER, are interrupted after a millisecond.
//
// This function does not limit the number of threads. To set a limit, make each object own an
// arena::Reservation.
void destroy_in_background(std::shared_ptr<void> garbage);

// Starts the thread that releases the garbage while the process can start no further threads. Later calls do
// nothing. Throws std::system_error.
void reserve_disposal_thread();

}  // namespace akv
