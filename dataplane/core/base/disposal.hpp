// Background destruction of objects whose destructor a peer can block, such as descriptors that it has
// passed.
#pragma once

#include <memory>

namespace akv {

// Releases `garbage` on a new thread, so that a blocking destructor delays neither the caller nor other
// garbage. Interruptible waits, such as close() with SO_LINGER, are interrupted after a millisecond.
//
// The number of threads has no limit here. To bound it, make the object own a reservation from a quota.
void destroy_in_background(std::shared_ptr<void> garbage);

}  // namespace akv
