// Destruction of objects for which a peer decides how long it takes.
#pragma once

#include <memory>

namespace akv {

// Drops `garbage` on a thread of its own, so that an object that blocks delays neither the caller nor other
// garbage. Interruptible waits, such as that of SO_LINGER, end after a millisecond. To bound the threads,
// make a reservation part of the object.
void destroy_in_background(std::shared_ptr<void> garbage);

}  // namespace akv
